apiVersion: v2
name: curve
description: Replicated block storage for Kubernetes, operator, CSI driver and agent of Curve
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.33.0-0"
keywords: [storage, csi, block]
