{{- if .Values.backup.enabled }}
{{- $name := printf "%s-backup" (include "tq.name" .) }}
apiVersion: batch/v1
kind: CronJob
metadata: {name: {{ $name }}, labels: {app: {{ $name }}}}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  suspend: {{ .Values.restore }}
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- include "tq.override" (list (include "tq.backupPod" .) .Values.backup.podTemplate) | nindent 8 }}
{{- end }}

{{- define "tq.backupPod" }}
{{- $name := printf "%s-backup" (include "tq.name" .) }}
metadata: {labels: {app: {{ $name }}}}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "tq.pod" . | nindent 2 }}
  containers:
    - name: backup
      image: {{ .Values.image | quote }}
      command: [sh, -ec]
      args:
        - |
          cd /var/backups/tq
          rm -f {{ include "tq.name" . }}.*.backup.new  # left by a backup that was killed
          file={{ include "tq.name" . }}.`date -u +%Y%m%dT%H%M%SZ`.backup
          tq backup "$file"
          tq backup --verify "$file" || { rm "$file"; exit 1; }
          ls -r {{ include "tq.name" . }}.*.backup | tail -n +{{ add1 .Values.backup.keep }} | xargs -r rm -v
      env:
        - {name: TQ_BROKERS, value: "{{ include "tq.brokers" . }}"}
        - {name: TQ_CA_FILE, value: /etc/tq/ca.pem}
        - {name: TQ_API_KEY_FILE, value: /etc/tq/admin.key}
      securityContext:
        {{- include "tq.containerSecurity" . | nindent 8 }}
        readOnlyRootFilesystem: true
      resources:
        requests: {cpu: 100m, memory: 128Mi}
      volumeMounts:
        - {name: backups, mountPath: /var/backups/tq}
        - {name: access, mountPath: /etc/tq, readOnly: true}
  volumes:
    - name: backups
      persistentVolumeClaim: {claimName: {{ required "backup.enabled needs a volume for the backups. Create a PersistentVolumeClaim, and set backup.claim to its name." .Values.backup.claim | quote }}}
    - name: access
      secret:
        secretName: {{ include "tq.secret" . }}
        defaultMode: 0440
        items: [{key: ca.pem, path: ca.pem}, {key: admin.key, path: admin.key}]
{{- end }}
