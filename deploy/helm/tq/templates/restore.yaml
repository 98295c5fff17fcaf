{{- if .Values.restore }}
apiVersion: v1
kind: Pod
{{- include "tq.override" (list (include "tq.restorePod" .) .Values.restorePodTemplate) | nindent 0 }}
{{- end }}

{{- define "tq.restorePod" }}
{{- $name := include "tq.name" . }}
metadata: {name: {{ $name }}-restore, labels: {app: {{ $name }}-restore}}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  {{- include "tq.pod" . | nindent 2 }}
  {{- with .Values.broker.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: restore
      image: {{ .Values.image | quote }}
      command: [sleep, infinity]
      env:
        - {name: TQ_NODE__ID, value: {{ $name }}-0.{{ $name }}}
        - {name: TQ_NODE__DATA_DIR, value: /var/lib/tq/{{ .Values.broker.storage.directory }}} # a new directory, so the old data is kept
      securityContext:
        {{- include "tq.containerSecurity" . | nindent 8 }}
        readOnlyRootFilesystem: true
      volumeMounts:
        - {name: data, mountPath: /var/lib/tq}
        - {name: config, mountPath: /etc/tq, readOnly: true}
        {{- if .Values.backup.claim }}
        - {name: backups, mountPath: /var/backups/tq, readOnly: true}
        {{- end }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ $name }}-0}
    - name: config
      secret: {secretName: {{ include "tq.secret" . }}, defaultMode: 0440}
    {{- with .Values.backup.claim }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ quote . }}}
    {{- end }}
{{- end }}
