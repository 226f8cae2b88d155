{{/*
"helm upgrade --reuse-values" replaces values.yaml with the values of the installed chart. A template
that reads a value added after 0.1.0 must therefore accept its absence, and repeat its default.
*/}}

{{/* The image of all Curve processes. */}}
{{- define "curve.image" -}}
{{- with .Values.image.digest -}}
{{ $.Values.image.repository }}@{{ . }}
{{- else -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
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

{{/* Metadata of a ServiceAccount; takes a dict of root, component and the component's values. */}}
{{- define "curve.accountMetadata" -}}
name: curve-{{ .component }}
namespace: {{ .root.Release.Namespace }}
labels:
  {{- include "curve.labels" . | nindent 2 }}
{{- with (.values.serviceAccount).annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Metadata of a pod template; takes a dict of root, component and the component's values. */}}
{{- define "curve.podMetadata" -}}
{{- $own := include "curve.labels" . -}}
labels:
  {{- $own | nindent 2 }}
  {{- range $key, $value := .values.podLabels }}
  {{- if hasKey (fromYaml $own) $key }}
  {{- fail (printf "podLabels of %s has %q, which the chart sets: use another key" $.component $key) }}
  {{- end }}
  {{ quote $key }}: {{ quote $value }}
  {{- end }}
{{- with .values.podAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* A quoted priority class, or "" for none; takes a dict of root and a key of priorityClasses. */}}
{{- define "curve.priorityClass" -}}
{{- $default := ternary "system-cluster-critical" "system-node-critical" (eq .key "controller") -}}
{{ dig .key $default (.root.Values.priorityClasses | default dict) | quote }}
{{- end }}

{{/*
Startup and readiness probes; takes a dict of command and, optionally, startupAttempts. The default
allows five minutes. The startup probe is frequent so that the readiness probe can be rare.
*/}}
{{- define "curve.probes" -}}
startupProbe:
  exec: {command: {{ toJson .command }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: {{ .startupAttempts | default 150 }}
readinessProbe:
  exec: {command: {{ toJson .command }}}
  periodSeconds: 30
  timeoutSeconds: 5
{{- end }}

{{/* Environment of a Curve container; takes a dict of root, component and the component's values. */}}
{{- define "curve.env" -}}
- name: CURVE_LOG
  value: {{ .root.Values.logLevel | quote }}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- name: NODE_NAME
  valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
{{- $own := list "CURVE_LOG" "POD_NAME" "POD_NAMESPACE" "NODE_NAME" "CURVE_IMAGE" "CURVE_IMAGE_PULL_SECRETS" "CURVE_PRIORITY_CLASS" }}
{{- range .values.env }}
{{- if has .name $own }}
{{- fail (printf "env of %s has %s, but the chart sets %s: use another name" $.component .name (join ", " $own)) }}
{{- end }}
- {{ toJson . }}
{{- end }}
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

{{/*
Stops an upgrade, before it changes anything, if the API server would reject the update of a class.
Takes a dict of root, apiVersion, kind, name, and fields: the wanted values of the immutable fields.
Does nothing without a cluster. Helm itself refuses a class that belongs to another release.
*/}}
{{- define "curve.checkImmutable" -}}
{{- $installed := lookup .apiVersion .kind "" .name }}
{{- if include "curve.isOwn" (dict "root" .root "object" $installed) }}
{{- $changes := list }}
{{- range $field, $wanted := .fields }}
{{- $found := get $installed $field }}
{{- if ne (toJson $found) (toJson $wanted) }}
{{- $changes = append $changes (printf "%s from %s to %s" $field (toJson $found) (toJson $wanted)) }}
{{- end }}
{{- end }}
{{- if $changes }}
{{- fail (printf "these values change immutable fields of %s %s: %s. Nothing was changed. Keep the installed values, or run \"kubectl delete %s %s\" and repeat this command. Deleting a class does not affect existing volumes or snapshots. A later \"helm rollback\" across this change needs the same deletion first." .kind .name (join "; " $changes) (lower .kind) .name) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Non-empty if a result of lookup belongs to this release; takes a dict of root and object. */}}
{{- define "curve.isOwn" -}}
{{- $name := dig "metadata" "annotations" "meta.helm.sh/release-name" "" .object }}
{{- $namespace := dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" .object }}
{{- if and (eq $name .root.Release.Name) (eq $namespace .root.Release.Namespace) }}yes{{ end }}
{{- end }}

{{/* Annotations that keep Argo CD and Flux from deleting an object. */}}
{{- define "curve.notPruned" -}}
argocd.argoproj.io/sync-options: Prune=false,Delete=false
kustomize.toolkit.fluxcd.io/prune: disabled
{{- end }}

{{/*
The nodes of the agent, the holder and the node plugin. A node that the selector excludes keeps them
while the operator's label says that its pods use volumes.
*/}}
{{- define "curve.nodePlacement" -}}
{{- with .Values.csi.node.nodeSelector }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
      - matchExpressions:
        {{- range $key, $value := . }}
        - {key: {{ quote $key }}, operator: In, values: [{{ quote $value }}]}
        {{- end }}
      - matchExpressions:
        - {key: curve.io/in-use, operator: Exists}
{{- end }}
{{- with .Values.csi.node.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
