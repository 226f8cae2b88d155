{{- $scope := dict "root" . "component" "csi-controller" "values" .Values.csi.controller }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "curve.accountMetadata" $scope | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: curve-csi-controller
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "curve.labels" $scope | nindent 4 }}
spec:
  replicas: {{ .Values.csi.controller.replicas }}
  selector:
    matchLabels:
      {{- include "curve.selector" $scope | nindent 6 }}
  template:
    metadata:
      {{- include "curve.podMetadata" $scope | nindent 6 }}
    spec:
      serviceAccountName: curve-csi-controller
      priorityClassName: {{ include "curve.priorityClass" (dict "root" . "key" "controller") }}
      {{- include "curve.pullSecrets" . | nindent 6 }}
      {{- include "curve.spread" $scope | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: driver
        image: {{ include "curve.image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        command: [/usr/bin/curve-csi]
        args:
        - controller
        - --endpoint
        - unix:/csi/csi.sock
        - --file-endpoint
        - unix:/csi/file.sock
        - --namespace
        - $(POD_NAMESPACE)
        - --listen-metrics
        - 0.0.0.0:7509
        - --metrics-tls-dir
        - /etc/curve/metrics
        env:
        {{- include "curve.env" $scope | nindent 8 }}
        ports:
        - {name: metrics, containerPort: 7509}
        {{- $health := list "/usr/bin/curve-csi" "health" "--endpoint" "unix:/csi/csi.sock" }}
        {{- include "curve.probes" (dict "command" $health) | nindent 8 }}
        livenessProbe:
          exec: {command: [/usr/bin/curve-csi, health, --live, --endpoint, "unix:/csi/csi.sock"]}
          periodSeconds: 30
          timeoutSeconds: 10
        securityContext:
          {{- include "curve.restricted" . | nindent 10 }}
        resources:
          {{- toYaml .Values.csi.controller.resources | nindent 10 }}
        volumeMounts:
        - {name: socket, mountPath: /csi}
        - {name: metrics-tls, mountPath: /etc/curve/metrics, readOnly: true}
      {{- $sidecars := .Values.sidecars }}
      {{- /* Volumes are accessible from every node, so there is no need to pin them to a topology. */}}
      {{- $capacity := list "--enable-capacity" "--capacity-for-immediate-binding" "--capacity-ownerref-level=2" "--capacity-poll-interval=1m" }}
      {{- $provision := concat (list "--extra-create-metadata" "--immediate-topology=false") $capacity }}
      {{- /* The namespace of a snapshot decides its tenant. */}}
      {{- $snapshot := list "--extra-create-metadata" }}
      {{- /* Volumes support online expansion. */}}
      {{- $resize := list "--handle-volume-inuse-error=false" }}
      {{- include "curve.sidecar" (dict "root" . "name" "provisioner" "socket" "csi.sock" "image" $sidecars.provisioner "args" $provision) | nindent 6 }}
      {{- include "curve.sidecar" (dict "root" . "name" "attacher" "socket" "csi.sock" "image" $sidecars.attacher) | nindent 6 }}
      {{- include "curve.sidecar" (dict "root" . "name" "resizer" "socket" "csi.sock" "image" $sidecars.resizer "args" $resize) | nindent 6 }}
      {{- if include "curve.snapshots" . }}
      {{- include "curve.sidecar" (dict "root" . "name" "snapshotter" "socket" "csi.sock" "image" $sidecars.snapshotter "args" $snapshot) | nindent 6 }}
      {{- end }}
      {{- include "curve.sidecar" (dict "root" . "name" "file-provisioner" "socket" "file.sock" "image" $sidecars.provisioner "args" $provision) | nindent 6 }}
      {{- include "curve.sidecar" (dict "root" . "name" "file-resizer" "socket" "file.sock" "image" $sidecars.resizer "args" $resize) | nindent 6 }}
      {{- if include "curve.snapshots" . }}
      {{- include "curve.sidecar" (dict "root" . "name" "file-snapshotter" "socket" "file.sock" "image" $sidecars.snapshotter "args" $snapshot) | nindent 6 }}
      {{- end }}
      {{- $metadata := .Values.snapshotMetadata | default dict }}
      {{- if $metadata.enabled }}
      # It keeps no state, so every replica serves. Its metrics would name snapshots to anyone.
      - name: metadata
        image: {{ $sidecars.registry }}/{{ $sidecars.snapshotMetadata | default "csi-snapshot-metadata:v1.0.0" }}
        imagePullPolicy: {{ $sidecars.pullPolicy }}
        args:
        - --csi-address=/csi/csi.sock
        - --port=7500
        - --tls-cert=/etc/curve/metadata/tls.crt
        - --tls-key=/etc/curve/metadata/tls.key
        - --http-endpoint=:7508
        - --disable-metrics
        ports:
        - {name: metadata, containerPort: 7500}
        - {name: metadata-health, containerPort: 7508}
        readinessProbe:
          httpGet: {path: /health, port: metadata-health}
          timeoutSeconds: 5
        securityContext:
          {{- include "curve.restricted" . | nindent 10 }}
        resources:
          {{- toYaml $sidecars.resources | nindent 10 }}
        volumeMounts:
        - {name: socket, mountPath: /csi}
        - {name: metadata-tls, mountPath: /etc/curve/metadata, readOnly: true}
      {{- end }}
      volumes:
      - {name: socket, emptyDir: {}}
      # Written by the operator when it first starts.
      - {name: metrics-tls, secret: {secretName: curve-system-metrics-tls, defaultMode: 0440}}
      {{- if $metadata.enabled }}
      - name: metadata-tls
        secret: {secretName: {{ $metadata.tlsSecret | default "curve-snapshot-metadata-tls" | quote }}, defaultMode: 0440}
      {{- end }}
      {{- with .Values.csi.controller.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.csi.controller.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
