{{- $scope := dict "root" . "component" "agent" "values" .Values.agent }}
{{- $plugin := printf "%s/plugins/block.csi.curve.io" .Values.csi.kubeletDir }}
{{- $transport := .Values.agent.transport | default "auto" }}
# The operator lets this account request tokens for the accounts that read the nodes' connection
# Secrets; see agent-tokens.yaml.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "curve.accountMetadata" $scope | nindent 2 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-agent
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
  annotations:
    curve.io/update-strategy: {{ .Values.agent.updateStrategy | default "RollingUpdate" }}
spec:
  selector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  # Kubernetes would replace an agent whose volumes do not survive. The operator does rolling updates
  # instead. Its check uses the argument --state-dir, and the volumes plugin and socket.
  updateStrategy: {type: OnDelete}
  template:
    metadata:
      {{- include "curve.podMetadata" $scope | nindent 6 }}
    spec:
      serviceAccountName: curve-agent
      priorityClassName: {{ include "curve.priorityClass" (dict "root" . "key" "node") }}
      {{- if .Values.agent.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- if dig "hostPID" true .Values.agent }}
      hostPID: true
      {{- end }}
      terminationGracePeriodSeconds: 60
      {{- include "curve.pullSecrets" . | nindent 6 }}
      containers:
      - name: agent
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/curve]
        args:
        - agent
        - --node
        - $(NODE_NAME)
        - --socket
        - /run/curve/agent.sock
        - --holder-socket
        - /run/curve/holder.sock
        - --state-dir
        - {{ $plugin }}/agent
        - --transport={{ $transport }}
        - --host-netns=/host/ns/net
        - --namespace
        - $(POD_NAMESPACE)
        - --listen-metrics
        - 0.0.0.0:7309
        - --metrics-tls-dir
        - /etc/curve/metrics
        {{- with .Values.agent.cache }}
        - --cache-dir={{ .hostPath }}
        {{- /* toJson prints a large number without an exponent. */}}
        - --cache-size={{ toJson .size | trimAll "\"" }}
        - --cache-write-rate={{ .writeRate | default 0 | toJson | trimAll "\"" }}
        {{- end }}
        env:
        - {name: CURVE_HOST_MOUNTNS, value: /host/ns/mnt}
        - {name: CURVE_KUBELET_DIR, value: {{ quote .Values.csi.kubeletDir }}}
        {{- include "curve.env" $scope | nindent 8 }}
        ports:
        - {name: metrics, containerPort: 7309}
        {{- /* The startup probe never gives up: a restart would only delay resuming the volumes. */}}
        {{- $health := list "/usr/bin/curve" "health" "agent" "--socket" "/run/curve/agent.sock" }}
        {{- include "curve.probes" (dict "command" $health "startupAttempts" 2147483647) | nindent 8 }}
        # Privileged: loads the NBD module, and creates block devices and FUSE mounts on the node.
        securityContext:
          privileged: true
          readOnlyRootFilesystem: true
        resources:
          {{- toYaml .Values.agent.resources | nindent 10 }}
        volumeMounts:
        - {name: plugin, mountPath: {{ $plugin }}, mountPropagation: Bidirectional}
        - {name: dev, mountPath: /dev}
        - {name: host-ns, mountPath: /host/ns, readOnly: true}
        {{- if ne $transport "fuse-loop" }}
        - {name: modules, mountPath: /lib/modules, readOnly: true}
        {{- end }}
        - {name: socket, mountPath: /run/curve}
        - {name: metrics-tls, mountPath: /etc/curve/metrics, readOnly: true}
        - {name: tmp, mountPath: /tmp}
        {{- with .Values.agent.cache }}
        - {name: cache, mountPath: {{ .hostPath }}}
        {{- end }}
      volumes:
      - {name: plugin, hostPath: {path: {{ $plugin }}, type: DirectoryOrCreate}}
      - {name: dev, hostPath: {path: /dev, type: Directory}}
      - {name: host-ns, hostPath: {path: /proc/1/ns}}
      {{- if ne $transport "fuse-loop" }}
      - {name: modules, hostPath: {path: /lib/modules}}
      {{- end }}
      - {name: socket, hostPath: {path: /run/curve, type: DirectoryOrCreate}}
      - {name: metrics-tls, secret: {secretName: curve-system-metrics-tls, defaultMode: 0400}}
      - {name: tmp, emptyDir: {}}
      {{- with .Values.agent.cache }}
      - {name: cache, hostPath: {path: {{ .hostPath }}, type: DirectoryOrCreate}}
      {{- end }}
      {{- include "curve.nodePlacement" . | trim | nindent 6 }}
