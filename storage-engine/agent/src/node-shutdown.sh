#!/bin/sh
# The part of a node's shutdown that needs the node's systemd and process ids. The agent copies
# this script into its state directory, and it runs in the node's mount namespace.
#
#   register KUBELET_DIR MARKER   Creates a unit that runs `stop` before the network goes down, and
#                                 before Curve's containers stop. To be repeated, since they change.
#   stop KUBELET_DIR MARKER       Ends the pods that use Curve volumes, creates MARKER, and waits
#                                 for the agent to release the volumes and exit.
#   begin                         Runs the unit's `stop` now. Fails unless the node is shutting down.
#
# The unit outlives the agent that registered it, so the arguments of `stop` must not change.
set -u
PATH=$PATH:/usr/bin:/bin

UNIT=curve-node-shutdown.service
# The default terminationGracePeriodSeconds of a pod.
TERM_SECONDS=30
KILL_SECONDS=5
# Longer than the timeouts in shutdown.rs.
AGENT_SECONDS=200

systemd() {
    busctl -- call org.freedesktop.systemd1 /org/freedesktop/systemd1 \
        org.freedesktop.systemd1.Manager "$@"
}

# Prints the property $2 of the service $1.
property() {
    busctl --auto-start=no call "org.freedesktop.$1" "/org/freedesktop/$1" \
        org.freedesktop.DBus.Properties Get ss "org.freedesktop.$1.Manager" "$2" 2>/dev/null
}

# The second case is kubelet's graceful node shutdown, which delays that of systemd.
is_shutting_down() {
    [ "$(property systemd1 SystemState)" = 'v s "stopping"' ] ||
        [ "$(property login1 PreparingForShutdown)" = 'v b true' ]
}

# Reads process ids, and prints the systemd scopes that they are in.
scopes() {
    sed 's|.*|/proc/&/cgroup|' | xargs -r grep -hos '[^/]*\.scope' | sort -u
}

curve_processes() {
    grep -lsx curve /proc/[0-9]*/comm | cut -d / -f 3
}

# systemd stops all containers at once. A unit that is ordered between a container's scope and
# ours delays that for the agent, and for the servers that it may need. It goes with the scope.
keep_containers() {
    for scope in $(curve_processes | scopes | grep -E '^(cri-containerd|crio|docker)-'); do
        link=curve-keep-${scope%.scope}.service
        [ -e "/run/systemd/transient/$link" ] ||
            systemd StartTransientUnit 'ssa(sv)a(sa(sv))' "$link" fail 7 \
                Type s oneshot RemainAfterExit b true \
                ExecStop 'a(sasb)' 1 /bin/sh 3 /bin/sh -c : false \
                Description s 'Curve container, kept until the volumes are released' \
                BindsTo as 1 "$scope" After as 1 "$scope" Before as 1 "$UNIT" 0
    done
}

# Units stop in reverse order. Kubelet must stop first, or it would restart the containers.
register() {
    [ -e "/run/systemd/transient/$UNIT" ] && return
    systemd StartTransientUnit 'ssa(sv)a(sa(sv))' "$UNIT" fail 8 \
        Description s 'Release of Curve volumes at shutdown' \
        Type s oneshot \
        RemainAfterExit b true \
        CollectMode s inactive-or-failed \
        TimeoutStopUSec t 300000000 \
        ExecStop 'a(sasb)' 1 /bin/sh 5 /bin/sh "$0" stop "$1" "$2" false \
        After as 5 network.target network-online.target dbus.service containerd.service \
        crio.service \
        Before as 8 kubelet.service k3s.service k3s-agent.service \
        snap.microk8s.daemon-kubelite.service rke2-server.service rke2-agent.service \
        k0scontroller.service k0sworker.service \
        0
}

# Prints a pattern for the cgroup of each pod that has a Curve volume. With the systemd cgroup
# driver, the dashes of a pod's UID are underscores.
pod_patterns() {
    for volume in "$1"/pods/*/volumes/kubernetes.io~csi/* \
        "$1"/pods/*/volumeDevices/kubernetes.io~csi/*; do
        raw=$1/plugins/kubernetes.io/csi/volumeDevices/${volume##*/}/data
        if grep -qsF '.csi.curve.io"' "$volume/vol_data.json" "$raw/vol_data.json"; then
            pod=${volume#"$1"/pods/}
            echo "pod${pod%%/*}" | tr - .
        fi
    done
}

# Prints the ids of the processes whose cgroup matches one of the patterns $1. A sandbox's
# process is left out: if the pod shares its PID namespace, that exit would kill all the others.
processes() {
    [ -n "$1" ] || return 0
    grep -ls "$1" /proc/[0-9]*/cgroup | sed 's/cgroup$/comm/' | xargs -r grep -Lsx pause |
        cut -d / -f 3
}

# Waits up to $1 seconds for the exit of the processes that match $2.
wait_for_exit() {
    deadline=$(($(date +%s) + $1))
    while [ -n "$(processes "$2")" ] && [ "$(date +%s)" -lt "$deadline" ]; do
        sleep 0.2
    done
}

# systemd may be stopping a scope already, and many programs take a second SIGTERM for an order to
# exit at once.
terminate() {
    processes "$1" | scopes | xargs -r systemctl --no-block stop
    processes "$1" | sed 's|.*|/proc/&/cgroup|' | xargs -r grep -Ls '\.scope' | cut -d / -f 3 |
        xargs -r kill -s TERM 2>/dev/null
}

stop() {
    # An administrator who stops the unit does not mean to stop the pods.
    is_shutting_down || return 0
    patterns=$(pod_patterns "$1")
    terminate "$patterns"
    wait_for_exit "$TERM_SECONDS" "$patterns"
    processes "$patterns" | xargs -r kill -s KILL 2>/dev/null
    wait_for_exit "$KILL_SECONDS" "$patterns"
    touch "$2"
    # The agent holds this lock until it exits.
    flock --wait "$AGENT_SECONDS" "$2.lock" true
    return 0
}

case $1 in
register) register "$2" "$3" && keep_containers ;;
stop) stop "$2" "$3" ;;
begin)
    is_shutting_down || exit 1
    # This fails if systemd is stopping the unit already.
    systemd StopUnit ss "$UNIT" replace || true
    ;;
*) exit 2 ;;
esac
