# A pod for running `tq restore` on the volume of tq-0 while all brokers are stopped.
# Replace each `image` with your own, and follow docs/operations/kubernetes.md.
# Generated from deploy/helm/tq by `make manifests` (checksum cb48a5cec48e6886).
---
apiVersion: v1
kind: Pod
metadata: {name: tq-restore, labels: {app: tq-restore}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7379
    runAsGroup: 7379
    fsGroup: 7379
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      image: "tq"
      command: [sleep, infinity]
      env:
        - {name: TQ_NODE__ID, value: tq-0.tq}
        - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/restored} # a new directory, so the old data is kept
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
        readOnlyRootFilesystem: true
      volumeMounts:
        - {name: data, mountPath: /var/lib/tq}
        - {name: config, mountPath: /etc/tq, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-tq-0}
    - name: config
      secret: {secretName: "tq", defaultMode: 0440}
