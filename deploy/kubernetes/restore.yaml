# A pod for running `tq restore` on the volume of tq-0 while all brokers are stopped. See docs/backup.md.
apiVersion: v1
kind: Pod
metadata: {name: tq-restore, labels: {app: tq-restore}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 7379
    runAsGroup: 7379
    fsGroup: 7379
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      image: tq # the same image as in broker.yaml
      command: [sleep, infinity]
      env:
        - {name: TQ_NODE__ID, value: tq-0.tq}
        - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/restored} # a new directory, so the old data is kept
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/tq}
        - {name: config, mountPath: /etc/tq, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-tq-0}
    - name: config
      secret: {secretName: tq, defaultMode: 0440}
