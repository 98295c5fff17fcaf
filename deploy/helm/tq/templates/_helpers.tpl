{{/* The first three brokers always exist. Clients discover the others, so scaling restarts no pod. */}}
{{- define "tq.brokers" -}}
{{- $name := .Release.Name -}}
{{ $name }}-0.{{ $name }}:7379,{{ $name }}-1.{{ $name }}:7379,{{ $name }}-2.{{ $name }}:7379
{{- end }}

{{- define "tq.secret" -}}
{{ .Values.broker.secret | default .Release.Name | quote }}
{{- end }}

{{/* Together with tq.containerSecurity, this meets the "restricted" Pod Security Standard. */}}
{{- define "tq.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 7379
  runAsGroup: 7379
  fsGroup: 7379
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "tq.containerSecurity" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes the values of the brokers or of one worker Deployment. */}}
{{- define "tq.placement" -}}
{{- range $key := list "nodeSelector" "tolerations" "topologySpreadConstraints" }}
{{- with get $ $key }}
      {{ $key }}:
        {{- toYaml . | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
