{{/* The value "cluster" with its defaults, and its "key": NAMESPACE/NAME. As JSON. */}}
{{- define "curve.cluster" -}}
{{- $given := .Values.cluster | default dict }}
{{- $name := $given.name | default "demo" }}
{{- $namespace := $given.namespace | default "curve" }}
{{- $key := printf "%s/%s" $namespace $name }}
{{- dict "create" ($given.create | default false) "name" $name "namespace" $namespace "key" $key "spec" ($given.spec | default dict) | toJson }}
{{- end }}

{{/* The names in "pools" or "fileSystems", as a JSON array. */}}
{{- define "curve.names" -}}
{{- $names := list }}
{{- range . }}
{{- $names = append $names .name }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/*
The parameters by which a StorageClass refers to a cluster and to its pool or file system, as JSON.
Takes a dict of root, class (its values), parameter ("pool" or "fileSystem"), the default of that
parameter, and created (the value "pools" or "fileSystems").

Helm cannot tell a default from the same value given explicitly. A default is therefore redirected to
a created resource only if it is not in use: curve/demo does not exist, or the installed class does
not already refer to the default pool or file system.
*/}}
{{- define "curve.classTarget" -}}
{{- $own := include "curve.cluster" .root | fromJson }}
{{- $cluster := .class.cluster }}
{{- $target := get .class .parameter }}
{{- if and $own.create (eq $cluster "curve/demo") }}
{{- /* The lookup fails without the CRD, as in a dry run of the first installation. */}}
{{- if not (and (.root.Capabilities.APIVersions.Has "curve.io/v1alpha1") (lookup "curve.io/v1alpha1" "CurveCluster" "curve" "demo")) }}
{{- $cluster = $own.key }}
{{- end }}
{{- end }}
{{- $names := include "curve.names" .created | fromJsonArray }}
{{- if and $own.create (eq $cluster $own.key) (eq $target .default) $names (not (has $target $names)) }}
{{- $installed := (lookup "storage.k8s.io/v1" "StorageClass" "" .class.name).parameters | default dict }}
{{- if not (and (eq (get $installed "cluster") $cluster) (eq (get $installed .parameter) $target)) }}
{{- $target = first $names }}
{{- end }}
{{- end }}
{{- dict "cluster" $cluster .parameter $target | toJson }}
{{- end }}

{{- define "curve.blockTarget" -}}
{{ include "curve.classTarget" (dict "root" . "class" .Values.storageClass "parameter" "pool" "default" "default" "created" .Values.pools) }}
{{- end }}

{{- define "curve.fileTarget" -}}
{{ include "curve.classTarget" (dict "root" . "class" .Values.fileStorageClass "parameter" "fileSystem" "default" "shared" "created" .Values.fileSystems) }}
{{- end }}

{{/*
Labels and annotations of an object that holds data. Helm must never delete one: "helm uninstall"
removes the operator at the same time, so its finalizers would stay, and an edit of the values or a
rollback would apply its deletionPolicy.
*/}}
{{- define "curve.kept" -}}
labels:
  {{- include "curve.labels" (dict "root" . "component" "cluster") | nindent 2 }}
annotations:
  helm.sh/resource-policy: keep
  {{- include "curve.notPruned" . | nindent 2 }}
{{- end }}

{{/* Refuses combinations of "cluster", "pools" and "fileSystems" that would never become ready. */}}
{{- define "curve.checkCluster" -}}
{{- $cluster := include "curve.cluster" . | fromJson }}
{{- range $value, $entries := dict "pools" .Values.pools "fileSystems" .Values.fileSystems }}
{{- $seen := list }}
{{- range $index, $entry := $entries }}
{{- if has $entry.name $seen }}
{{- fail (printf "%s[%d].name is %q, which an earlier entry has: names must be unique" $value $index $entry.name) }}
{{- end }}
{{- $seen = append $seen $entry.name }}
{{- $named := ($entry.spec).cluster | default $cluster.name }}
{{- if ne $named $cluster.name }}
{{- fail (printf "%s[%d].spec.cluster is %q, but cluster.name is %q: omit it" $value $index $named $cluster.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $cluster.create }}
{{- if not $cluster.spec.nodeSets }}
{{- fail "cluster.create is true, but cluster.spec.nodeSets is empty: list at least one, such as {name: default, count: 3, device: {hostPath: /var/lib/curve, size: 10Gi}}" }}
{{- end }}
{{- if and .Values.fileSystems (not (kindIs "map" $cluster.spec.metaserver)) }}
{{- fail "fileSystems is not empty, but cluster.spec.metaserver is unset: set it, for example to {count: 3}" }}
{{- end }}
{{- $pools := include "curve.names" .Values.pools | fromJsonArray }}
{{- range $index, $entry := .Values.fileSystems }}
{{- $data := ($entry.spec).data | default dict }}
{{- if and $pools (not (or $data.pool $data.s3 (has "default" $pools))) }}
{{- fail (printf "fileSystems[%d].spec.data is unset, which means pool \"default\", but pools has only %s: set data.pool, or add \"default\" to pools" $index (join ", " $pools)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
