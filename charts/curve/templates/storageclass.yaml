{{- if .Values.storageClass.create }}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass.name }}
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  {{- if .Values.storageClass.default }}
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
  {{- end }}
provisioner: block.csi.curve.io
parameters:
  cluster: {{ .Values.storageClass.cluster }}
  pool: {{ .Values.storageClass.pool }}
  csi.storage.k8s.io/fstype: {{ .Values.storageClass.fsType }}
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
# Volumes are accessible from every node, so binding need not wait for a pod.
volumeBindingMode: Immediate
{{- end }}
{{- if .Values.fileStorageClass.create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.fileStorageClass.name }}
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
provisioner: file.csi.curve.io
parameters:
  cluster: {{ .Values.fileStorageClass.cluster }}
  fileSystem: {{ .Values.fileStorageClass.fileSystem }}
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.fileStorageClass.reclaimPolicy }}
volumeBindingMode: Immediate
{{- end }}
