{{- $scope := dict "root" . "component" "holder" "values" (.Values.holder | default dict) }}
# Keeps the agent's file descriptors open while the agent restarts. The holder does not change
# between versions, so upgrades do not restart it: if an agent exits while no holder is running, its
# devices fail.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-holder
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      {{- include "curve.podMetadata" $scope | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      priorityClassName: {{ include "curve.priorityClass" (dict "root" . "key" "node") }}
      terminationGracePeriodSeconds: 5
      {{- include "curve.pullSecrets" . | nindent 6 }}
      containers:
      - name: holder
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/curve]
        args: [holder, --socket, /run/curve/holder.sock]
        env:
        {{- include "curve.env" $scope | nindent 8 }}
        # Runs as root only so that other users cannot open its socket.
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          runAsUser: 0
          capabilities: {drop: [ALL]}
          # With SELinux, a confined container cannot create its socket in the node's /run.
          seLinuxOptions: {type: spc_t}
        resources:
          {{- $default := dict "requests" (dict "cpu" "1m" "memory" "16Mi") }}
          {{- dig "resources" $default $scope.values | toYaml | nindent 10 }}
        volumeMounts:
        - {name: socket, mountPath: /run/curve}
      volumes:
      - {name: socket, hostPath: {path: /run/curve, type: DirectoryOrCreate}}
      {{- include "curve.nodePlacement" . | trim | nindent 6 }}
