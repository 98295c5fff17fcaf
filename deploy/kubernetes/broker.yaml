# Three brokers, which you can scale to five or seven. One Secret holds their configuration, certificates and keys:
#   tq config init cluster --host=tq-{0..2}.tq --later=tq-{3..6}.tq
#   kubectl create secret generic tq --from-file cluster/tq-0.tq
# The brokers create a new cluster only while the ConfigMap tq-bootstrap exists. For the first start only:
#   kubectl create configmap tq-bootstrap --from-literal TQ_CLUSTER__BOOTSTRAP=true
#   kubectl apply --filename broker.yaml
#   kubectl rollout status statefulset tq
#   kubectl delete configmap tq-bootstrap
apiVersion: v1
kind: ConfigMap
metadata: {name: tq, labels: {app: tq}}
data:
  TQ_CLUSTER__BOOTSTRAP: "false" # pods with empty volumes wait instead of creating a second cluster
---
apiVersion: v1
kind: Service
metadata: {name: tq, labels: {app: tq}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no pod is ready until the nodes have found each other and elected a leader
  selector: {app: tq}
  ports:
    - {name: clients, port: 7379}
    - {name: peers, port: 7380}
    - {name: metrics, port: 9091}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: tq}
spec:
  maxUnavailable: 1 # two of three nodes are a quorum
  selector: {matchLabels: {app: tq}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: tq, labels: {app: tq}}
spec:
  serviceName: tq
  # Change the number here: the next `kubectl apply` would undo `kubectl scale`. Run `tq cluster remove` before you lower it.
  replicas: 3
  podManagementPolicy: Parallel # all pods must be running to form the cluster; this field is immutable
  selector: {matchLabels: {app: tq}}
  template:
    metadata: {labels: {app: tq}}
    spec:
      terminationGracePeriodSeconds: 60 # a broker takes up to 15 s to transfer leadership and finish its requests
      securityContext:
        runAsNonRoot: true
        runAsUser: 7379
        runAsGroup: 7379
        fsGroup: 7379
        seccompProfile: {type: RuntimeDefault}
      affinity: # one broker per machine; remove this on a test cluster that has fewer machines than brokers
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: tq}}
      containers:
        - name: broker
          image: tq # replace with your image, built from deploy/Dockerfile
          envFrom: # the last source wins
            - configMapRef: {name: tq}
            - configMapRef: {name: tq-bootstrap, optional: true}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TQ_NODE__ID, value: $(POD).tq} # overrides tq-0.tq from the shared Secret
            - {name: TQ_CLUSTER__JOIN, value: "true"} # new pods join the cluster automatically
            - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/data} # the volume's root contains lost+found
            - {name: TQ_LOG__FORMAT, value: json}
            # For CLI commands, such as: kubectl exec tq-0 -- tq cluster-status
            - {name: TQ_BROKERS, value: "tq-0.tq:7379,tq-1.tq:7379,tq-2.tq:7379"}
            - {name: TQ_CA_FILE, value: /etc/tq/ca.pem}
            - {name: TQ_API_KEY_FILE, value: /etc/tq/admin.key}
          ports:
            - {name: clients, containerPort: 7379}
            - {name: peers, containerPort: 7380}
            - {name: metrics, containerPort: 9091}
          livenessProbe: # checks only the event loop, so a node is not restarted just because it has no leader
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # a rolling update waits until the node has a leader and has caught up
            httpGet: {path: /health/ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tq}
            - {name: config, mountPath: /etc/tq, readOnly: true}
      volumes:
        - name: config
          secret: {secretName: tq, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        # With the default retention, this fits 1,000 small tasks per second without idempotency keys (docs/sizing.md).
        resources: {requests: {storage: 20Gi}}
