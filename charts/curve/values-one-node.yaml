# Curve on a single node (kind, minikube), for evaluation. All three replicas are on that node, so
# the data does not survive its loss. The cluster takes 13 GiB under /var/lib/curve.
operator:
  replicas: 1
csi:
  controller:
    replicas: 1
agent:
  resources:
    requests: {cpu: 50m}

cluster:
  create: true
  spec:
    failureDomain: disk
    mds:
      replicas: 1
    metaserver:
      storage: {hostPath: /var/lib/curve, size: 2Gi}
    nodeSets:
    - name: default
      count: 3
      device: {hostPath: /var/lib/curve, size: 2Gi}

fileSystems:
- name: shared
