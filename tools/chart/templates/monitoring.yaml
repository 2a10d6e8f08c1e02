{{- /* `monitoring: null` turns all of this off. */}}
{{- $monitoring := .Values.monitoring | default dict }}
{{- $name := include "haystack.name" . }}
{{- $metadata := include "haystack.metadata" . | fromYaml }}
{{- $labels := merge (dict) $metadata.labels ($monitoring.labels | default dict) }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}

{{- if include "haystack.isMonitored" . }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      {{- include "haystack.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # The rules and the dashboard take a job for a cluster, and an instance for a node. A pod keeps its name when it
      # restarts, but not its address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
{{- /* Each metric is limited to this release's job, or every release would raise the alerts of all others. */}}
{{- $rules := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $limited := regexReplaceAll `\bhaystack_\w+` .expr (printf `${0}{job=%q}` $job) }}
{{- $_ := set . "expr" (replace "}{" "," $limited) }}
{{- /* An AlertmanagerConfig gets only the alerts with its namespace, and aggregation drops the targets' label. */}}
{{- $_ := set .labels "namespace" $.Release.Namespace }}
{{- end }}
{{- end }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}

{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge (dict) $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  # All releases use one file name, so that Grafana's sidecar keeps one dashboard for all of them.
  stormy-haystack.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
