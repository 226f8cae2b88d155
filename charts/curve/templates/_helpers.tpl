{{/* The image of all Curve processes. */}}
{{- define "curve.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* Labels of every object; takes a dict of root and component. */}}
{{- define "curve.labels" -}}
{{ include "curve.selector" . }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
helm.sh/chart: {{ .root.Chart.Name }}-{{ .root.Chart.Version }}
{{- end }}

{{/* Selector labels of one component. */}}
{{- define "curve.selector" -}}
app.kubernetes.io/name: curve
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* Environment variables of all Curve containers. */}}
{{- define "curve.env" -}}
- name: CURVE_LOG
  value: {{ .Values.logLevel | quote }}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- name: NODE_NAME
  valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
{{- end }}

{{/* Security context of unprivileged containers. */}}
{{- define "curve.restricted" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
capabilities: {drop: [ALL]}
{{- end }}

{{/* Spreads the pods of a component across nodes (best effort). */}}
{{- define "curve.spread" -}}
topologySpreadConstraints:
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: ScheduleAnyway
  labelSelector:
    matchLabels:
      {{- include "curve.selector" . | nindent 6 }}
{{- end }}

{{- define "curve.pullSecrets" -}}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Non-empty if the volume snapshot CRDs are installed; Kubernetes does not ship them. */}}
{{- define "curve.snapshots" -}}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}yes{{ end }}
{{- end }}

{{/* A CSI sidecar container; takes a dict of root, name, image, socket and args. */}}
{{- define "curve.sidecar" -}}
- name: {{ .name }}
  image: {{ .root.Values.sidecars.registry }}/{{ .image }}
  imagePullPolicy: {{ .root.Values.sidecars.pullPolicy }}
  args:
  - --csi-address=/csi/{{ .socket }}
  - --leader-election
  - --leader-election-namespace=$(NAMESPACE)
  - --timeout=60s
  {{- range .args }}
  - {{ . }}
  {{- end }}
  env:
  - name: NAMESPACE
    valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  securityContext:
    {{- include "curve.restricted" .root | nindent 4 }}
  resources:
    {{- toYaml .root.Values.sidecars.resources | nindent 4 }}
  volumeMounts:
  - {name: socket, mountPath: /csi}
{{- end }}
