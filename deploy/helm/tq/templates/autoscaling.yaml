{{- range $name, $worker := .Values.workers }}
{{- with $worker.autoscaling }}
{{- if not $.Values.monitoring.prometheusUrl }}
{{- fail (printf "workers.%s.autoscaling reads the backlog from Prometheus. Set monitoring.prometheusUrl." $name) }}
{{- end }}
{{- if $worker.fallback }}
{{- fail (printf "workers.%s is a fallback worker, and autoscaling does not count its tasks. Set `replicas` instead." $name) }}
{{- end }}
{{- $minimum := int (dig "minReplicas" 1 .) }}
{{- if gt $minimum (int .maxReplicas) }}
{{- fail (printf "workers.%s.autoscaling.minReplicas (%d) must not exceed maxReplicas (%d)." $name $minimum (int .maxReplicas)) }}
{{- end }}
{{- /* Only the leader's figures count. An unused queue has no series and counts as 0, but only while there is a leader. */}}
{{- $job := $.Values.monitoring.job }}
{{- $leader := printf "tq_raft_is_leader{job=%q} == 1" $job }}
{{- $patterns := list }}
{{- range $worker.queues }}{{ $patterns = append $patterns (regexQuoteMeta .) }}{{ end }}
{{- $count := printf "(sum(tq_tasks_%%s{job=%q, queue=~%q} and on (instance) %s) or 0 * sum(%s))" $job (join "|" $patterns) $leader $leader }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: {{ $name }}}
spec:
  scaleTargetRef: {name: {{ $name }}}
  minReplicaCount: {{ $minimum }}
  maxReplicaCount: {{ .maxReplicas }}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {{ $.Values.monitoring.prometheusUrl | quote }}
        query: >-
          {{ replace "%s" "pending" $count }}
          - {{ replace "%s" "blocked" $count }}
          + {{ replace "%s" "running" $count }}
          - {{ replace "%s" "fallback" $count }}
        threshold: {{ .backlogPerWorker | default (dig "concurrency" 4 $worker) | int | quote }}
        ignoreNullValues: "false" # without a leader, the backlog is unknown rather than 0
{{- end }}
{{- end }}
