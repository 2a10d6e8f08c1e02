# See docs/operations/containers.md#kubernetes.

image:
  # No image is published: build one with tools/image/build, and push it to your registry.
  repository: stormy-haystack
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Pods, from 0 to 64. Three tolerate the loss of one. 0 stops the cluster and keeps its data.
replicaCount: 3
# Copies of each key, from 1 to 9. With fewer pods, each pod has one.
replicationFactor: 3

auth:
  # The password of Redis clients. The default is random, and kept across upgrades.
  password: ""
  # Your own Secret, with the entries `password` and `cluster.key` (from `haystackctl key new`).
  existingSecret: ""

tls:
  # A Secret with `tls.crt` and `tls.key`, which turns on TLS for Redis clients. Traffic between pods is always encrypted.
  existingSecret: ""

# Kubernetes does not allow changes to these after the installation.
persistence:
  size: 8Gi
  # The default is the cluster's default class.
  storageClass: ""

backup:
  # Your PersistentVolumeClaim for the backups, which turns on the CronJob. It outlives the release.
  existingClaim: ""
  # The time between backups, from 1h to 30d, or `never`, and the time of day in UTC at which one is due.
  every: 1d
  at: "03:00"
  keep: 7
  # Backups hold all keys. To omit those of caches, set:
  # caches: false
  # A program that copies each backup elsewhere, such as [rclone, copy, "{path}", "remote:haystack/{name}"].
  copy: []
  # An image with both that program and /usr/bin/haystackctl. The default is the daemons' image.
  image: ""
  # Variables for that program, such as [{secretRef: {name: rclone}}].
  envFrom: []
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 512Mi}

restore:
  # Any short name. It selects a new set of volumes, and must stay in the values afterwards.
  name: ""
  # The VolumeSnapshots of all pods, from which those volumes are created.
  snapshots: []

monitoring:
  # A PodMonitor and a PrometheusRule: true, false, or `auto` for wherever the Prometheus Operator's CRDs are installed.
  # Creating them takes rights that a namespace's admin may lack. So `ifUsed` means `auto` only if the release has them
  # already, or if `labels` is set.
  prometheusOperator: ifUsed
  # A ConfigMap with the dashboard. It has the label `grafana_dashboard: "1"`, which Grafana's sidecar looks for.
  dashboard: true
  # Further labels for all three. kube-prometheus-stack selects only those with `release: ITS_RELEASE_NAME`.
  labels: {}

# Further keys of the daemon's config, such as `log_level: debug`, or `caches: ["1"]` to make database 1 a cache.
config: {}

# The daemon stores data in half of the first 1Gi of its memory limit, and in 70 % of the rest.
# Kubernetes makes the memory request equal to the limit.
resources:
  requests: {cpu: 250m}
  limits: {memory: 1Gi}
sidecarResources:
  requests: {cpu: 10m, memory: 32Mi}
  limits: {memory: 128Mi}

# The time that a surplus pod gets to move its data away. Other stops take seconds.
terminationGracePeriodSeconds: 600

# `required` never puts two pods on one Kubernetes node; `preferred` does if there are too few.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# Set the IDs to null where the platform assigns them, as on OpenShift.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

clusterDomain: cluster.local
# The default is the release's name.
fullnameOverride: ""
