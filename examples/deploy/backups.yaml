# Hourly backups of the cluster in statefulset.yaml. First store an admin token, as README.md shows.
# The labels differ from the members', so that neither their services nor the deletion of their claims select these.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: pyraft-backups
  labels: {app: pyraft-backup}
spec:
  accessModes: [ReadWriteOnce]
  # This must hold one more backup than --keep. Prefer a storage class that does not fail with the members' volumes.
  resources:
    requests: {storage: 50Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pyraft-backup
  labels: {app: pyraft-backup}
spec:
  replicas: 1
  # A new pod on another node could not mount the volume while the old pod runs.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: pyraft-backup}
  template:
    metadata:
      labels: {app: pyraft-backup}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: pyraft:local
          args: [backup, /backups, --keep, "24", --every, 1h, --timeout, "60"]
          env:
            - name: PYRAFT_SERVERS
              value: pyraft-clients:7100
            - name: PYRAFT_CA
              value: /etc/pyraft/ca.pem
            - name: PYRAFT_TOKEN
              valueFrom: {secretKeyRef: {name: pyraft-backup, key: token}}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: ca, mountPath: /etc/pyraft, readOnly: true}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: pyraft-backups}
        - name: ca
          secret:
            secretName: pyraft
            items: [{key: ca.pem, path: ca.pem}]
