{{- $brokers := include "tq.name" . }}
{{- $name := printf "%s-updater" $brokers }}
{{- $program := .Files.Get "files/updater.py" }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $brokers }}]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ range until 7 }}{{ if . }}, {{ end }}{{ $brokers }}-{{ . }}{{ end }}]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/eviction]
    resourceNames: [{{ range until 7 }}{{ if . }}, {{ end }}{{ $brokers }}-{{ . }}{{ end }}]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    {{- include "tq.override" (list (include "tq.updaterPod" .) (.Values.updater).podTemplate) | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}}
data:
  updater.py: |
    {{- range splitList "\n" (trim $program) }}
{{ if . }}    {{ . }}{{ end }}
    {{- end }}

{{- define "tq.updaterPod" }}
{{- $brokers := include "tq.name" . }}
{{- $name := printf "%s-updater" $brokers }}
metadata:
  labels: {app: {{ $name }}}
  annotations: {checksum/program: {{ .Files.Get "files/updater.py" | sha256sum | quote }}}
spec:
  serviceAccountName: {{ $name }}
  {{- include "tq.pod" . | nindent 2 }}
  {{- include "tq.placement" (pick .Values.broker "nodeSelector" "tolerations") }}
  containers:
    - name: updater
      image: {{ .Values.image | quote }}
      command: [python3, /etc/tq/updater.py, {{ $brokers }}]
      securityContext:
        {{- include "tq.containerSecurity" . | nindent 8 }}
        readOnlyRootFilesystem: true
      resources:
        requests: {cpu: 10m, memory: 32Mi}
      volumeMounts:
        - {name: program, mountPath: /etc/tq, readOnly: true}
  volumes:
    - name: program
      configMap: {name: {{ $name }}}
{{- end }}
