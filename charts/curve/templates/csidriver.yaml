# attachRequired and volumeLifecycleModes are immutable: changing one would break "helm upgrade" from
# every earlier release, and "helm rollback" to it.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: block.csi.curve.io
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
spec:
  attachRequired: true
  # The pod's namespace selects its tenant.
  podInfoOnMount: true
  fsGroupPolicy: File
  storageCapacity: true
  seLinuxMount: true
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: file.csi.curve.io
  labels:
    {{- include "curve.labels" (dict "root" . "component" "csi") | nindent 4 }}
  annotations:
    {{- include "curve.notPruned" $ | nindent 4 }}
spec:
  # Any node may mount a file volume at any time.
  attachRequired: false
  # The pod's namespace selects its tenant.
  podInfoOnMount: true
  fsGroupPolicy: File
  storageCapacity: true
  volumeLifecycleModes: [Persistent]
