# Three brokers, and the updater that replaces their pods.
# Replace each `image` with your own, and follow docs/operations/kubernetes.md.
# Generated from deploy/helm/tq by `make manifests` (checksum d03d81e9a70f903e).
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: tq}
spec:
  maxUnavailable: 1 # applies to updates and to drained machines
  selector: {matchLabels: {app: tq}}
---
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
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: tq, labels: {app: tq}}
spec:
  serviceName: tq
  # Change the number here: the next `kubectl apply` would undo `kubectl scale`. Run `tq cluster remove` before you lower it.
  replicas: 3
  podManagementPolicy: Parallel # no pod is ready until a quorum is running; this field is immutable
  # A RollingUpdate would delete a pod while another one is down, so tq-updater replaces the pods instead.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  minReadySeconds: 15 # an update pauses this long after each pod, which gives a new node time to become a voter
  selector: {matchLabels: {app: tq}}
  template:
    metadata: {labels: {app: tq}}
    spec:
      terminationGracePeriodSeconds: 60 # a broker takes up to 15 s to transfer leadership and finish its requests
      automountServiceAccountToken: false
      enableServiceLinks: false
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
          image: "tq"
          envFrom: # the last source wins
            - configMapRef: {name: tq}
            - configMapRef: {name: tq-bootstrap, optional: true}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: TQ_NODE__ID, value: $(POD).tq} # overrides the ID in the shared Secret
            - {name: TQ_CLUSTER__JOIN, value: "true"} # new pods join the cluster automatically
            - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/data} # the volume's root contains lost+found
            # For CLI commands, such as: kubectl exec tq-0 -- tq cluster-status
            - {name: TQ_BROKERS, value: "tq-0.tq:7379,tq-1.tq:7379,tq-2.tq:7379"}
            - {name: TQ_CA_FILE, value: /etc/tq/ca.pem}
            - {name: TQ_API_KEY_FILE, value: /etc/tq/admin.key}
            - {name: TQ_LOG__FORMAT, value: "json"}
          ports:
            - {name: clients, containerPort: 7379}
            - {name: peers, containerPort: 7380}
            - {name: metrics, containerPort: 9091}
          livenessProbe: # checks only the event loop, so a node is not restarted just because it has no leader
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # an update waits until the node has a leader and has caught up
            httpGet: {path: /health/ready, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/tq}
            - {name: config, mountPath: /etc/tq, readOnly: true}
      volumes:
        - name: config
          secret: {secretName: "tq", defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}} # see docs/operations/sizing.md
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: tq-updater}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: tq-updater}
data:
  updater.py: |
    """Replaces the outdated pods of the brokers' StatefulSet without costing the cluster its quorum.

    Kubernetes cannot do this itself. With the Parallel policy, a rolling update deletes a pod while another one is down,
    because it ignores the disruption budget. With OrderedReady, a pod starts only after the previous one is ready, but no
    broker is ready until a quorum is running.

    This program only evicts pods, so the API server checks the budget each time, even while a machine is being drained.
    It keeps no state. It is not part of the tq package, so that it also runs in an older image after a downgrade.
    """

    from __future__ import annotations

    import http.client
    import json
    import os
    import signal
    import ssl
    import sys
    import threading
    from http import HTTPStatus
    from pathlib import Path
    from typing import Any

    ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
    POLL_SECONDS = 2
    TIMEOUT_SECONDS = 30


    class ApiError(Exception):
        """An error response from the Kubernetes API server."""


    def main(name: str) -> None:
        stopping = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: stopping.set())
        last_report = ""
        while not stopping.is_set():
            try:
                report = advance(name)
            except (ApiError, OSError, http.client.HTTPException) as error:
                report = f"retrying: {error}"
            if report != last_report:
                print(report, flush=True)
            last_report = report
            stopping.wait(POLL_SECONDS)


    def advance(name: str) -> str:
        """Evict the next outdated pod if that is safe, and return a line for the log."""
        brokers = request("apis/apps/v1", f"statefulsets/{name}")
        if brokers is None or brokers["status"].get("observedGeneration") != brokers["metadata"]["generation"]:
            return f"waiting: Kubernetes has not processed the StatefulSet {name}"
        status, replicas = brokers["status"], brokers["spec"]["replicas"]
        revision = status["updateRevision"]
        pods = {f"{name}-{n}": request("api/v1", f"pods/{name}-{n}") for n in reversed(range(replicas))}
        unready = [pod_name for pod_name, pod in pods.items() if not is_ready(pod)]
        outdated = [pod_name for pod_name, pod in pods.items() if is_outdated(pod, revision)]
        if not outdated:
            return f"idle: no pod is left to replace for revision {revision}"
        # A broken pod goes first, because the new revision may be its repair, or the rollback of what broke it.
        if broken := [pod_name for pod_name in outdated if pod_name in unready]:
            return "\n".join(evict(pods[pod_name]) for pod_name in broken)
        if unready:
            return f"waiting: revision {revision} needs these pods to be ready: {', '.join(sorted(unready))}"
        if status.get("availableReplicas", 0) < replicas:
            return f"pausing: revision {revision} needs every pod to stay ready for minReadySeconds"
        return evict(pods[outdated[0]])


    def is_present(pod: Any) -> bool:
        return pod is not None and "deletionTimestamp" not in pod["metadata"]


    def is_ready(pod: Any) -> bool:
        conditions = pod["status"].get("conditions", []) if is_present(pod) else []
        return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


    def is_outdated(pod: Any, revision: str) -> bool:
        return is_present(pod) and pod["metadata"]["labels"]["controller-revision-hash"] != revision


    def evict(pod: Any) -> str:
        name = pod["metadata"]["name"]
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
            "deleteOptions": {"preconditions": {"uid": pod["metadata"]["uid"]}},  # never evict the pod's replacement
        }
        try:
            request("api/v1", f"pods/{name}/eviction", eviction)
        except ApiError as error:
            return f"blocked: {error}"
        return f"evicted: {name}"


    def request(group: str, path: str, body: Any = None) -> Any:
        """GET a resource in this pod's namespace, or POST ``body`` to it. Return None if it does not exist."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(ACCOUNT / "ca.crt")
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        # The token is read for each request, because the kubelet rotates it.
        headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
        url = f"/{group}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
        connection = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=context)
        try:
            connection.request("POST" if body else "GET", url, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status == HTTPStatus.NOT_FOUND:
            return None
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            is_json = response.getheader("Content-Type") == "application/json"
            raise ApiError(f"{path}: {response.status} {json.loads(text).get('message') if is_json else text}")
        return json.loads(text)


    if __name__ == "__main__":
        main(sys.argv[1])
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: tq-updater}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [tq]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [tq-0, tq-1, tq-2, tq-3, tq-4, tq-5, tq-6]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/eviction]
    resourceNames: [tq-0, tq-1, tq-2, tq-3, tq-4, tq-5, tq-6]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tq-updater}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tq-updater}
subjects:
  - {kind: ServiceAccount, name: tq-updater}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: tq-updater, labels: {app: tq-updater}}
spec:
  selector: {matchLabels: {app: tq-updater}}
  template:
    metadata:
      labels: {app: tq-updater}
      annotations: {checksum/program: "67c239c2bc7aa89f174de2d463e3758d315cf0ed84d48d4c6a4699f8cb4d42bd"}
    spec:
      serviceAccountName: tq-updater
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7379
        runAsGroup: 7379
        fsGroup: 7379
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: updater
          image: "tq"
          command: [python3, /etc/tq/updater.py, tq]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            - {name: program, mountPath: /etc/tq, readOnly: true}
      volumes:
        - name: program
          configMap: {name: tq-updater}
