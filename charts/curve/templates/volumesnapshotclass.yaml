{{- if and .Values.snapshotClass.create (include "curve.snapshots" .) }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshotClass.name }}
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  {{- if .Values.snapshotClass.default }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: block.csi.curve.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshotClass.fileName | default "curve-file" }}
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  {{- if .Values.snapshotClass.default }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: file.csi.curve.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
{{- if and .Values.snapshotClass.create (.Capabilities.APIVersions.Has "groupsnapshot.storage.k8s.io/v1") }}
{{- /* Unlike that of a VolumeSnapshotClass, this deletionPolicy is immutable. */}}
{{- $fields := dict "deletionPolicy" .Values.snapshotClass.deletionPolicy }}
{{- include "curve.checkImmutable" (dict "root" . "apiVersion" "groupsnapshot.storage.k8s.io/v1" "kind" "VolumeGroupSnapshotClass" "name" .Values.snapshotClass.name "fields" $fields) }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.snapshotClass.name }}
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  {{- if .Values.snapshotClass.default }}
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: "true"
  {{- end }}
driver: block.csi.curve.io
deletionPolicy: {{ .Values.snapshotClass.deletionPolicy }}
{{- end }}
