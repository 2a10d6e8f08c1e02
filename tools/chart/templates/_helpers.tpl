{{- define "haystack.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "haystack.secret" -}}
{{ .Values.auth.existingSecret | default (include "haystack.name" .) }}
{{- end }}

{{/* The DNS name of the headless service, below which each pod has its own. */}}
{{- define "haystack.domain" -}}
{{ include "haystack.name" . }}-pods.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "haystack.selector" -}}
app.kubernetes.io/name: stormy-haystack
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "haystack.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "haystack.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Keeps a resource when the release is uninstalled. */}}
{{- define "haystack.keep" -}}
annotations:
  helm.sh/resource-policy: keep
  argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end }}

{{/* A restore gets volumes of its own, so it never touches the earlier ones. */}}
{{- define "haystack.claim" -}}
data{{ with .Values.restore.name }}-{{ . }}{{ end }}
{{- end }}

{{- define "haystack.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size | quote }}
{{- end }}

{{/* The settings that the daemons' pods and the backup's have in common. */}}
{{- define "haystack.placement" -}}
securityContext:
  {{- $security := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
  {{- mergeOverwrite $security .Values.podSecurityContext | toYaml | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "haystack.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "haystack.secretMounts" -}}
- {name: auth, mountPath: /secrets/auth, readOnly: true}
{{- if .Values.tls.existingSecret }}
- {name: tls, mountPath: /secrets/tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "haystack.podName" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
{{- end }}

{{/* The daemon's settings that `config` cannot change. An empty one disables a preset of the image. Pod addresses
are reused, so `cluster` differs between releases: two that share a key would otherwise join or fence each other. */}}
{{- define "haystack.settings" -}}
{{- $tls := .Values.tls.existingSecret -}}
name: $(POD_NAME)
advertise: $(POD_NAME).{{ include "haystack.domain" . }}
host: $(NODE_NAME)
founders: ""
seeds: {{ include "haystack.domain" . }}
cluster: {{ include "haystack.name" . }}.{{ .Release.Namespace | sha256sum | trunc 8 }}
listen: "[::]:7400"
key_file: /secrets/auth/cluster.key
durable: true
state_dir: /data
replicas: {{ .Values.replicationFactor }}
leave_on_stop: false
metrics: "[::]:9742"
resp: "[::]:6379"
resp_sentinel: "[::]:26379"
resp_password_file: /secrets/auth/password
resp_tls_cert: "{{ if $tls }}/secrets/tls/tls.crt{{ end }}"
resp_tls_key: "{{ if $tls }}/secrets/tls/tls.key{{ end }}"
insecure_resp_without_tls: "{{ if not $tls }}yes-i-know{{ end }}"
{{- end }}

{{/* The settings that `config` can change. New defaults belong in the daemon, since `image.tag` may name the
previous release, which rejects a key that it does not know. */}}
{{- define "haystack.defaults" -}}
zone: $(NODE_ZONE)
rejoin_if_outdated: true
{{- if .Values.tls.existingSecret }}
resp_announce: $(POD_NAME).{{ include "haystack.domain" . }}
{{- end }}
{{- with .Values.restore.name }}
storage_fork: {{ . | quote }}
{{- end }}
{{- end }}

{{/* "true" if the cluster has the Prometheus Operator's CRDs. */}}
{{- define "haystack.hasOperator" -}}
{{- $has := .Capabilities.APIVersions }}
{{- if and ($has.Has "monitoring.coreos.com/v1/PodMonitor") ($has.Has "monitoring.coreos.com/v1/PrometheusRule") }}true{{ end }}
{{- end }}

{{/* "true" if the release gets a PodMonitor and a PrometheusRule. A namespace's admin may not even read those, and a
forbidden `lookup` is fatal. So the StatefulSet records whether the release has them. */}}
{{- define "haystack.isMonitored" -}}
{{- $mode := toString (.Values.monitoring).prometheusOperator }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "haystack.name" .) }}
{{- $had := dig "metadata" "annotations" "stormy-haystack/monitored" "" $installed }}
{{- $isUsed := or $had (.Values.monitoring).labels }}
{{- if eq $mode "true" }}true
{{- else if or (eq $mode "auto") (and (eq $mode "ifUsed") $isUsed) }}{{ include "haystack.hasOperator" . }}
{{- end }}
{{- end }}
