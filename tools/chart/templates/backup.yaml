{{- if (.Values.backup).existingClaim }}
{{- $name := printf "%s-backup" (include "haystack.name" . | trunc 45 | trimSuffix "-") }}
{{- $backup := .Values.backup }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name | quote }}
  {{- include "haystack.metadata" . | nindent 2 }}
stringData:
  backup.conf: |
    every = {{ quote $backup.every }}
    at = {{ quote $backup.at }}
    dir = "/backups"
    keep = {{ int $backup.keep }}
    copy = {{ toJson $backup.copy }}
    {{- if kindIs "bool" $backup.caches }}
    caches = {{ $backup.caches }}
    {{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | quote }}
  {{- include "haystack.metadata" . | nindent 2 }}
spec:
  # A job takes a backup only if one is due, so the next job makes up for one that has failed.
  schedule: "5,35 * * * *"
  concurrencyPolicy: Forbid
  suspend: {{ not .Values.replicaCount }}
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # The services and the disruption budget must not select these pods.
          labels: {app.kubernetes.io/name: stormy-haystack-backup, app.kubernetes.io/instance: {{ quote .Release.Name }}}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- include "haystack.placement" . | nindent 10 }}
          containers:
            - name: backup
              {{- $container := include "haystack.container" . | fromYaml }}
              {{- set $container "image" ($backup.image | default $container.image) | toYaml | nindent 14 }}
              command: [/usr/bin/haystackctl]
              args: [backup, --scheduled, /secrets/backup.conf]
              env:
                - {name: HAYSTACK_CONNECT, value: {{ include "haystack.domain" . }}}
                - {name: HAYSTACK_CLUSTER, value: {{ (include "haystack.settings" . | fromYaml).cluster }}}
                - {name: HAYSTACK_KEY_FILE, value: /secrets/cluster.key}
              envFrom: {{ toJson $backup.envFrom }}
              resources: {{ toJson $backup.resources }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: secrets, mountPath: /secrets, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.existingClaim }}}}
            - {name: tmp, emptyDir: {}}
            # Each backup includes these files, but only a salted hash of the password. Mode 288 is 0440.
            - name: secrets
              projected:
                defaultMode: 288
                sources:
                  - secret: {name: {{ quote $name }}}
                  - secret:
                      name: {{ include "haystack.secret" . | quote }}
                      items: [{key: cluster.key, path: cluster.key}, {key: password, path: password}]
                  {{- with .Values.tls.existingSecret }}
                  - secret: {name: {{ quote . }}}
                  {{- end }}
{{- end }}
