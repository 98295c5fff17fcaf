{{- define "tq.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* The first three brokers always exist. Clients discover the others, so scaling restarts no pod. */}}
{{- define "tq.brokers" -}}
{{- $name := include "tq.name" . -}}
{{ $name }}-0.{{ $name }}:7379,{{ $name }}-1.{{ $name }}:7379,{{ $name }}-2.{{ $name }}:7379
{{- end }}

{{- define "tq.secret" -}}
{{ .Values.broker.secret | default (include "tq.name" .) | quote }}
{{- end }}

{{/* Together with tq.containerSecurity, this meets the "restricted" Pod Security Standard. */}}
{{- define "tq.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if not .Values.omitUserIds }}
  runAsUser: 7379
  runAsGroup: 7379
  fsGroup: 7379
  {{- end }}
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
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a pod template as text, and the user's override. Without an override, the text keeps its comments. */}}
{{- define "tq.override" -}}
{{- if last . }}
  {{- $pod := fromYaml (first .) }}
  {{- $app := $pod.metadata.labels.app }}
  {{- include "tq.merge" (list $pod (deepCopy (last .))) }}
  {{- if ne (dig "metadata" "labels" "app" "" $pod) $app }}
    {{- fail (printf "the podTemplate of %s cannot change the label `app`, which selects its pods. Use another label." $app) }}
  {{- end }}
  {{- range $pod.spec.containers }}
    {{- if not .image }}
      {{- fail (printf "the podTemplate of %s adds the container %v without an image. To change the main container, use the name %s." $app .name (first $pod.spec.containers).name) }}
    {{- end }}
  {{- end }}
  {{- toYaml $pod }}
{{- else }}
  {{- trim (first .) }}
{{- end }}
{{- end }}

{{/* Merges the second map into the first. Helm's own merge would replace lists, and with them the chart's container. */}}
{{- define "tq.merge" -}}
{{- $target := first . }}
{{- $identifiers := dict "containers" "name" "env" "name" "imagePullSecrets" "name" "ports" "containerPort" "volumeMounts" "mountPath" "volumes" "name" }}
{{- range $key, $new := last . }}
  {{- $old := get $target $key }}
  {{- $id := get $identifiers $key }}
  {{- if kindIs "invalid" $new }}
    {{- $_ := unset $target $key }}
  {{- else if and (kindIs "map" $old) (kindIs "map" $new) }}
    {{- include "tq.merge" (list $old $new) }}
  {{- else if and $id (kindIs "slice" $old) (kindIs "slice" $new) }}
    {{- range $item := $new }}
      {{- $match := dict }}
      {{- range $old }}{{ if eq (toString (get . $id)) (toString (get $item $id)) }}{{ $match = . }}{{ end }}{{ end }}
      {{- if not $match }}{{ $old = append $old $match }}{{ end }}
      {{- /* A variable or a volume can have only one source, so it is replaced as a whole. */}}
      {{- if ne $key "containers" }}{{ range keys $match }}{{ $_ := unset $match . }}{{ end }}{{ end }}
      {{- include "tq.merge" (list $match $item) }}
    {{- end }}
    {{- $_ := set $target $key $old }}
  {{- else if and (eq $key "envFrom") $old }}
    {{- $_ := set $target $key (concat $old $new) }}
  {{- else }}
    {{- $_ := set $target $key $new }}
  {{- end }}
{{- end }}
{{- end }}
