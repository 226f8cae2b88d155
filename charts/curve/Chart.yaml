apiVersion: v2
name: curve
description: Replicated block volumes and shared file systems for Kubernetes (operator, CSI drivers and node agent)
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.33.0-0"
keywords: [storage, csi, block]
