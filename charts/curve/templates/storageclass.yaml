{{/* Takes a dict of root, class (its values), provisioner and parameters. */}}
{{- define "curve.storageClass" -}}
{{- /* Volumes are accessible from every node, so binding need not wait for a pod. */}}
{{- $immutable := dict "provisioner" .provisioner "parameters" .parameters "reclaimPolicy" (.class.reclaimPolicy | default "Delete") "volumeBindingMode" "Immediate" }}
{{- include "curve.checkImmutable" (dict "root" .root "apiVersion" "storage.k8s.io/v1" "kind" "StorageClass" "name" .class.name "fields" $immutable) -}}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .class.name }}
  labels:
    {{- include "curve.labels" (dict "root" .root "component" "csi") | nindent 4 }}
  {{- if .class.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
allowVolumeExpansion: true
{{- with .class.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{ toYaml $immutable }}
{{- end }}

{{- if .Values.storageClass.create }}
{{- $parameters := set (include "curve.blockTarget" . | fromJson) "csi.storage.k8s.io/fstype" (.Values.storageClass.fsType | default "") }}
---
{{ include "curve.storageClass" (dict "root" . "class" .Values.storageClass "provisioner" "block.csi.curve.io" "parameters" $parameters) }}
{{- end }}
{{- if .Values.fileStorageClass.create }}
{{- $parameters := include "curve.fileTarget" . | fromJson }}
---
{{ include "curve.storageClass" (dict "root" . "class" .Values.fileStorageClass "provisioner" "file.csi.curve.io" "parameters" $parameters) }}
{{- end }}
