# Three brokers, which may become five or seven. Their configuration, certificates and keys are the files of one secret:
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
  publishNotReadyAddresses: true # nodes find each other before there is a leader, and none is ready until then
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
  maxUnavailable: 1 # of three, the other two are a majority
  selector: {matchLabels: {app: tq}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: tq, labels: {app: tq}}
spec:
  serviceName: tq
  # Change the number here: the next `kubectl apply` would undo `kubectl scale`. Run `tq cluster remove` before you lower it.
  replicas: 3
  podManagementPolicy: Parallel # a cluster forms when all see each other; this cannot be changed later
  selector: {matchLabels: {app: tq}}
  template:
    metadata: {labels: {app: tq}}
    spec:
      terminationGracePeriodSeconds: 60 # it hands over and answers what is in flight, for at most 15 s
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
          image: tq # yours, from deploy/Dockerfile
          envFrom: # the last source wins
            - configMapRef: {name: tq}
            - configMapRef: {name: tq-bootstrap, optional: true}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TQ_NODE__ID, value: $(POD).tq} # the secret says tq-0.tq to all of them
            - {name: TQ_CLUSTER__JOIN, value: "true"} # a new pod is added to the cluster by itself
            - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/data} # beside the lost+found of the disk
            - {name: TQ_LOG__FORMAT, value: json}
            # For commands: kubectl exec tq-0 -- tq cluster-status
            - {name: TQ_BROKERS, value: "tq-0.tq:7379,tq-1.tq:7379,tq-2.tq:7379"}
            - {name: TQ_CA_FILE, value: /etc/tq/ca.pem}
            - {name: TQ_API_KEY_FILE, value: /etc/tq/admin.key}
          ports:
            - {name: clients, containerPort: 7379}
            - {name: peers, containerPort: 7380}
            - {name: metrics, containerPort: 9091}
          livenessProbe: # whether its loop turns: a node without a leader is sound, and is not killed for it
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # whether it knows a leader and keeps up: a rolling update waits for that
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
        resources: {requests: {storage: 20Gi}}
