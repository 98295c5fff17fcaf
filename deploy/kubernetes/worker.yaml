# The workers for one app. Scale them with your load. They need no volume or stable name, but do need an API key:
#   kubectl exec tq-0 -- tq keys create --name shop --role worker > worker.key
#   kubectl create secret generic shop-worker --from-file cluster/ca.pem --from-file worker.key
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop-worker, labels: {app: shop-worker}}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop-worker}}
  template:
    metadata: {labels: {app: shop-worker}}
    spec:
      terminationGracePeriodSeconds: 40 # must exceed --drain (25 s), the time that running tasks have to finish
      securityContext:
        runAsNonRoot: true
        runAsUser: 7379
        fsGroup: 7379
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: shop # FROM tq, with your code in /srv/tq
          workingDir: /srv/tq
          args: [worker, "shop.tasks:app", --metrics, "0.0.0.0:9191"]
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
          secret: {secretName: shop-worker, defaultMode: 0440}
