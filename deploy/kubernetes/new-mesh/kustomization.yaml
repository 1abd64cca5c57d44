# A new mesh: the first pod creates it, and the others join with an invitation from that pod
# (docs/deploy.md) and become validators until there are four.
#   kubectl apply --kustomize deploy/kubernetes/new-mesh
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
configMapGenerator:
  - name: shoal-settings
    behavior: merge
    literals:
      - FOUND=yes
      - SHOAL_CONSENSUS__VALIDATORS_WANTED=4
replicas:
  - name: shoal
    count: 4
