# A DNS name for each pod, published before it is ready, so that nodes can find each other.
apiVersion: v1
kind: Service
metadata:
  name: shoal
  labels: {app.kubernetes.io/name: shoal}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: shoal}
  ports:
    - {name: members, port: 7400}
    - {name: newcomers, port: 7500}
---
# Drain one node at a time, because four validators tolerate one failure.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
---
# Both ports use TLS with the nodes' own certificates; no other port of a pod is reachable.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shoal
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: shoal}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: 7400}
        - {protocol: TCP, port: 7500}
