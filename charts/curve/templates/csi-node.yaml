{{- $scope := dict "root" . "component" "csi-node" "values" .Values.csi.node }}
{{- $kubelet := .Values.csi.kubeletDir }}
{{- $socket := printf "%s/plugins/block.csi.curve.io/csi.sock" $kubelet }}
{{- $fileSocket := printf "%s/plugins/file.csi.curve.io/csi.sock" $kubelet }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "curve.accountMetadata" $scope | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: curve-csi-node
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      {{- include "curve.podMetadata" $scope | nindent 6 }}
    spec:
      serviceAccountName: curve-csi-node
      # The node plugin talks only to kubelet and the local agent, never to the API server.
      automountServiceAccountToken: false
      priorityClassName: {{ include "curve.priorityClass" (dict "root" . "key" "node") }}
      {{- include "curve.pullSecrets" . | nindent 6 }}
      containers:
      - name: driver
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/curve-csi]
        args:
        - node
        - --endpoint
        - unix:{{ $socket }}
        - --file-endpoint
        - unix:{{ $fileSocket }}
        - --node-id
        - $(NODE_NAME)
        - --agent-socket
        - /run/curve/agent.sock
        - --registration-dir
        - {{ $kubelet }}/plugins_registry
        - --listen-metrics
        - 0.0.0.0:7509
        - --metrics-tls-dir
        - /etc/curve/metrics
        env:
        - {name: CURVE_TRIM_INTERVAL, value: {{ dig "trimInterval" "24h" .Values.csi.node | quote }}}
        {{- include "curve.env" $scope | nindent 8 }}
        ports:
        - {name: metrics, containerPort: 7509}
        {{- $health := list "/usr/bin/curve-csi" "health" "--endpoint" (print "unix:" $socket) }}
        {{- include "curve.probes" (dict "command" $health) | nindent 8 }}
        livenessProbe:
          exec: {command: [/usr/bin/curve-csi, health, --live, --endpoint, "unix:{{ $socket }}"]}
          periodSeconds: 30
          timeoutSeconds: 10
        # Mounts file systems for pods, which only a privileged container can do.
        securityContext:
          privileged: true
          readOnlyRootFilesystem: true
        resources:
          {{- toYaml .Values.csi.node.resources | nindent 10 }}
        volumeMounts:
        - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
        - {name: dev, mountPath: /dev}
        - {name: agent, mountPath: /run/curve}
        - {name: metrics-tls, mountPath: /etc/curve/metrics, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      volumes:
      - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
      - {name: dev, hostPath: {path: /dev, type: Directory}}
      - {name: agent, hostPath: {path: /run/curve, type: DirectoryOrCreate}}
      - {name: metrics-tls, secret: {secretName: curve-system-metrics-tls, defaultMode: 0400}}
      - {name: tmp, emptyDir: {}}
      {{- include "curve.nodePlacement" . | trim | nindent 6 }}
