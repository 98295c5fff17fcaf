{{- if .Values.monitoring.enabled }}
{{- $name := include "tq.name" . }}
{{- if contains "worker" .Values.monitoring.job }}
{{- fail (printf "monitoring.job (%s) must not contain \"worker\", because the alerts recognize workers by that word." .Values.monitoring.job) }}
{{- end }}
{{- $secret := .Values.monitoring.secret | default (printf "%s-monitoring" $name) | quote }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: {{ $name }}, labels: {{ toJson .Values.monitoring.labels }}}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  podMetricsEndpoints:
    - port: metrics
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ $secret }}, key: ca.pem}}
        serverName: {{ $name }}-0.{{ $name }} # all brokers share one certificate
      authorization:
        credentials: {name: {{ $secret }}, key: prometheus.key}
      relabelings: # the alerts and the dashboard identify a cluster by its job
        - {action: replace, targetLabel: job, replacement: {{ .Values.monitoring.job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- with .Values.workers }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: {{ $name }}-workers, labels: {{ toJson $.Values.monitoring.labels }}}
spec:
  selector:
    matchExpressions:
      - {key: app, operator: In, values: {{ keys . | sortAlpha | toJson }}}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $.Values.monitoring.job }}-workers}
{{- end }}
{{- end }}
