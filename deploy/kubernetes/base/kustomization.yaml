# Members of any mesh, in this cluster or elsewhere: kubectl apply --kustomize deploy/kubernetes/base
# They wait for an invitation in a Secret (docs/deploy.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - nodes.yaml
  - network.yaml
configMapGenerator:
  - name: shoal-start
    files: [start.sh]
  # Settings as environment variables (docs/configuration.md). FOUND and DATA are for start.sh.
  - name: shoal-settings
    literals:
      - FOUND=no
      - DATA=builtin:0/1
      - SHOAL_NODE__LISTEN=0.0.0.0:7400
      - SHOAL_LOG__FORMAT=json
