apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shoal
  labels: {app.kubernetes.io/name: shoal}
spec:
  serviceName: shoal
  replicas: 3
  # Nodes are asynchronous, so a pod need not wait for the previous one to be ready.
  podManagementPolicy: Parallel
  # Update one node at a time, because four validators tolerate one failure.
  updateStrategy: {type: RollingUpdate}
  # A scaled-down node is offline but keeps its key; only `shoal leave` ends its membership.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoal}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: shoal}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: start
          image: shoal
          command: ["/bin/sh", "/start/start.sh"]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Change this if the cluster has a different domain.
            - {name: ADVERTISE, value: $(POD_NAME).shoal.$(POD_NAMESPACE).svc.cluster.local}
          envFrom: &settings
            - configMapRef: {name: shoal-settings}
          resources: &resources
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext: &container-security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: start, mountPath: /start, readOnly: true}
            - {name: invitation, mountPath: /invitation, readOnly: true}
      containers:
        - name: node
          image: shoal
          args: [run, /data/node]
          env:
            - name: SHOAL_NODE__NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          envFrom: *settings
          ports:
            - {name: members, containerPort: 7400}
            - {name: newcomers, containerPort: 7500}
          # The Inspect port is unencrypted and loopback-only, so the probe runs inside the pod.
          startupProbe:
            exec: {command: [shoal, health, "127.0.0.1:7600"]}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe:
            exec: {command: [shoal, health, "127.0.0.1:7600"]}
            periodSeconds: 30
            timeoutSeconds: 15
          livenessProbe:
            exec: {command: [shoal, health, "127.0.0.1:7600"]}
            periodSeconds: 60
            timeoutSeconds: 30
            failureThreshold: 5
          resources: *resources
          securityContext: *container-security
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: tmp, emptyDir: {}}
        # The model, shared by a node and its training process.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 2Gi}}
        - {name: start, configMap: {name: shoal-start}}
        # Read only at each pod's first start; the pod that creates the mesh needs none.
        - name: invitation
          secret: {secretName: shoal-invitation, defaultMode: 0440, optional: true}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
