# The workers for one app.
# Replace each `image` with your own, and follow docs/operations/kubernetes.md.
# Generated from deploy/helm/tq by `make manifests` (checksum 7ca1edf39f6c7d32).
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop-worker, labels: {app: shop-worker}}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop-worker}}
  template:
    metadata: {labels: {app: shop-worker}}
    spec:
      terminationGracePeriodSeconds: 40 # must exceed --drain, the time that running tasks have to finish
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7379
        runAsGroup: 7379
        fsGroup: 7379
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: "shop" # FROM tq-worker, with your code in /srv/tq
          workingDir: /srv/tq
          args:
            - worker
            - "shop.tasks:app"
            - --metrics=0.0.0.0:9191
            - --concurrency=4
            - --drain=25s
          ports:
            - {name: metrics, containerPort: 9191}
          startupProbe: # allows 10 minutes for importing the app and creating its resources
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe: # waits longer than --max-blocked (60 s), after which the worker restarts itself more gently
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 9
          readinessProbe: # a rolling update waits until the new workers can take tasks
            httpGet: {path: /health/ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          env:
            - {name: TQ_BROKERS, value: "tq-0.tq:7379,tq-1.tq:7379,tq-2.tq:7379"}
            - {name: TQ_CA_FILE, value: /run/secrets/tq/ca.pem}
            - {name: TQ_API_KEY_FILE, value: /run/secrets/tq/worker.key}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: access, mountPath: /run/secrets/tq, readOnly: true}
      volumes:
        - name: access
          secret: {secretName: "shop-worker", defaultMode: 0440}
