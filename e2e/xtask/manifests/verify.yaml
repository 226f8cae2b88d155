# Two pods that must be on different nodes, and a service in front of one.
apiVersion: v1
kind: Namespace
metadata: {name: curve-verify}
---
# Pods are refused without it, and the controller manager may be slow to create it.
apiVersion: v1
kind: ServiceAccount
metadata: {name: default, namespace: curve-verify}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: curve-verify, labels: {app: verify, role: server}}
spec:
  terminationGracePeriodSeconds: 0
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {labelSelector: {matchLabels: {app: verify}}, topologyKey: kubernetes.io/hostname}
  containers:
  - name: server
    image: localhost/curve-test:dev
    imagePullPolicy: IfNotPresent
    command: [socat, "TCP-LISTEN:8080,fork,reuseaddr", "SYSTEM:echo hello"]
    ports: [{containerPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: curve-verify, labels: {app: verify, role: client}}
spec:
  terminationGracePeriodSeconds: 0
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
      - {labelSelector: {matchLabels: {app: verify}}, topologyKey: kubernetes.io/hostname}
  containers:
  - name: client
    image: localhost/curve-test:dev
    imagePullPolicy: IfNotPresent
    command: [sleep, infinity]
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: curve-verify}
spec:
  selector: {role: server}
  ports: [{port: 8080}]
