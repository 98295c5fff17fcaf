{{- $brokers := include "tq.name" . }}
{{- range $name, $worker := .Values.workers }}
{{- if has $name (list $brokers (printf "%s-updater" $brokers) (printf "%s-backup" $brokers) (printf "%s-restore" $brokers)) }}
{{- fail (printf "cannot use the name workers.%s, because other pods of this release have it. Choose another name." $name) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
spec:
  {{- if not (hasKey $worker "autoscaling") }}
  replicas: {{ dig "replicas" 2 $worker }}
  {{- end }}
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    {{- include "tq.override" (list (include "tq.workerPod" (dict "chart" $ "name" $name "worker" $worker)) $worker.podTemplate) | nindent 4 }}
{{- end }}

{{- define "tq.workerPod" }}
{{- $name := .name }}
{{- $worker := .worker }}
{{- $drain := int (dig "drainSeconds" 25 $worker) }}
metadata: {labels: {app: {{ $name }}}}
spec:
  terminationGracePeriodSeconds: {{ add $drain 15 }} # must exceed --drain, the time that running tasks have to finish
  automountServiceAccountToken: false
  {{- include "tq.pod" .chart | nindent 2 }}
  {{- include "tq.placement" $worker }}
  containers:
    - name: worker
      image: {{ $worker.image | quote }} # FROM tq-worker, with your code in /srv/tq
      workingDir: /srv/tq
      {{- with $worker.command }}
      command: {{ toJson . }}
      {{- end }}
      args:
        {{- if not $worker.command }}
        - worker
        {{- end }}
        {{- with $worker.app }}
        - {{ quote . }}
        {{- end }}
        - --metrics=0.0.0.0:9191
        - --concurrency={{ dig "concurrency" 4 $worker }}
        - --drain={{ $drain }}{{ if not $worker.command }}s{{ end }}
        {{- with $worker.queues }}
        - {{ printf "--queues=%s" (join "," .) | quote }}
        {{- end }}
        {{- if $worker.fallback }}
        - --fallback
        {{- end }}
        {{- range $worker.args }}
        - {{ quote . }}
        {{- end }}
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
        - {name: TQ_BROKERS, value: "{{ include "tq.brokers" .chart }}"}
        - {name: TQ_CA_FILE, value: /run/secrets/tq/ca.pem}
        - {name: TQ_API_KEY_FILE, value: /run/secrets/tq/worker.key}
        {{- with $worker.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with pick $worker "envFrom" "resources" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      securityContext:
        {{- include "tq.containerSecurity" $ | nindent 8 }}
      volumeMounts:
        - {name: access, mountPath: /run/secrets/tq, readOnly: true}
  volumes:
    - name: access
      secret: {secretName: {{ $worker.secret | default $name | quote }}, defaultMode: 0440}
{{- end }}
