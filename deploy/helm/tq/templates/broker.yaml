{{- $name := include "tq.name" . }}
{{- $broker := .Values.broker }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail "enabled=false takes effect only through a parent chart. Add `condition: tq.enabled` to its dependency." }}
{{- end }}
{{- if and ($broker.http).hosts (not ($broker.http).enabled) }}
{{- fail "broker.http.hosts has no effect unless you set broker.http.enabled." }}
{{- end }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) }}
{{- fail (printf "cannot use the release name %q in the brokers' host names. Use at most 40 lowercase letters, digits and hyphens, starting with a letter, or set fullnameOverride to such a name." $name) }}
{{- end }}
{{- range $variable, $advice := dict "TQ_CLUSTER__BOOTSTRAP" (printf "Create the ConfigMap %s-bootstrap for the first start only." $name) "TQ_NODE__DATA_DIR" "Set broker.storage.directory instead." "TQ_NODE__ID" "Remove it, because each node is named after its pod." }}
{{- if hasKey $broker.env $variable }}
{{- fail (printf "cannot set broker.env.%s, because the chart controls it. %s" $variable $advice) }}
{{- end }}
{{- end }}
{{- /* A removed node is never ready, so a ready pod beyond `replicas` is still a member. */}}
{{- range untilStep (int $broker.replicas) 7 1 }}
{{- $pod := printf "%s-%d" $name . }}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace $pod) }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "cannot set broker.replicas to %v, because %s is still a member of the cluster. Run `tq cluster remove` first, and wait until the pod is not ready." $broker.replicas $pod) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
data:
  TQ_CLUSTER__BOOTSTRAP: "false" # pods with empty volumes wait instead of creating a second cluster
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no pod is ready until the nodes have found each other and elected a leader
  selector: {app: {{ $name }}}
  ports:
    - {name: clients, port: 7379}
    - {name: peers, port: 7380}
    - {name: metrics, port: 9091}
{{- if ($broker.http).enabled }}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-http, labels: {app: {{ $name }}}}
spec:
  selector: {app: {{ $name }}}
  ports:
    - {name: https, port: 8080, appProtocol: https}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}}
spec:
  maxUnavailable: 1 # applies to updates and to drained machines
  selector: {matchLabels: {app: {{ $name }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
spec:
  serviceName: {{ $name }}
  # Change the number here: the next `kubectl apply` would undo `kubectl scale`. Run `tq cluster remove` before you lower it.
  replicas: {{ if .Values.restore }}0{{ else }}{{ $broker.replicas }}{{ end }}
  podManagementPolicy: Parallel # no pod is ready until a quorum is running; this field is immutable
  # A RollingUpdate would delete a pod while another one is down, so {{ $name }}-updater replaces the pods instead.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  minReadySeconds: 15 # an update pauses this long after each pod, which gives a new node time to become a voter
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    {{- include "tq.override" (list (include "tq.brokerPod" .) $broker.podTemplate) | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $broker.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources: {requests: {storage: {{ $broker.storage.size }}}} # see docs/operations/sizing.md

{{- define "tq.brokerPod" }}
{{- $name := include "tq.name" . }}
{{- $broker := .Values.broker }}
{{- $defaults := dict "TQ_LOG__FORMAT" "json" }}
{{- if ($broker.http).enabled }}
{{- $hosts := concat (list (printf "$(POD).%s" $name) (printf "%s-http" $name)) ($broker.http.hosts | default list) }}
{{- $defaults = merge $defaults (dict "TQ_HTTP__LISTEN" "0.0.0.0:8080" "TQ_HTTP__HOSTS" (join "," $hosts)) }}
{{- end }}
metadata: {labels: {app: {{ $name }}}}
spec:
  terminationGracePeriodSeconds: 60 # a broker takes up to 15 s to transfer leadership and finish its requests
  automountServiceAccountToken: false
  {{- include "tq.pod" . | nindent 2 }}
  {{- include "tq.placement" $broker }}
  {{- if $broker.antiAffinity }}
  affinity: # one broker per machine; remove this on a test cluster that has fewer machines than brokers
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {app: {{ $name }}}}
  {{- end }}
  containers:
    - name: broker
      image: {{ .Values.image | quote }}
      envFrom: # the last source wins
        - configMapRef: {name: {{ $name }}}
        - configMapRef: {name: {{ $name }}-bootstrap, optional: true}
      env:
        - name: POD
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - {name: TQ_NODE__ID, value: $(POD).{{ $name }}} # overrides the ID in the shared Secret
        - {name: TQ_CLUSTER__JOIN, value: "true"} # new pods join the cluster automatically
        - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/{{ $broker.storage.directory }}} # the volume's root contains lost+found
        # For CLI commands, such as: kubectl exec {{ $name }}-0 -- tq cluster-status
        - {name: TQ_BROKERS, value: "{{ include "tq.brokers" . }}"}
        - {name: TQ_CA_FILE, value: /etc/tq/ca.pem}
        - {name: TQ_API_KEY_FILE, value: /etc/tq/admin.key}
        {{- range $variable, $value := merge (dict) $broker.env $defaults }}
        - {name: {{ $variable }}, value: {{ $value | quote }}}
        {{- end }}
      ports:
        - {name: clients, containerPort: 7379}
        - {name: peers, containerPort: 7380}
        - {name: metrics, containerPort: 9091}
        {{- if ($broker.http).enabled }}
        - {name: https, containerPort: 8080}
        {{- end }}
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
        {{- include "tq.containerSecurity" . | nindent 8 }}
        readOnlyRootFilesystem: true
      resources:
        {{- toYaml $broker.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/tq}
        - {name: config, mountPath: /etc/tq, readOnly: true}
  volumes:
    - name: config
      secret: {secretName: {{ include "tq.secret" . }}, defaultMode: 0440}
{{- end }}
