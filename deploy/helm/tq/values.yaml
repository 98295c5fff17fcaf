# docs/operations/kubernetes.md explains the installation. The brokers' resources are named after the Helm release.

enabled: true # for a parent chart, whose dependency has `condition: tq.enabled`
fullnameOverride: "" # replaces the release name everywhere; changing it later creates new, empty volumes

image: tq # built from deploy/Dockerfile and pushed to your registry
imagePullSecrets: []
omitUserIds: false # leaves out runAsUser, runAsGroup and fsGroup, for a platform that assigns them

broker:
  replicas: 3 # 3, 5 or 7. Run `tq cluster remove` before you lower it.
  # The Secret with the files from `tq config init`. Defaults to the release name.
  secret: ""
  # Settings that override broker.toml, such as TQ_RETENTION__FINISHED_KEEP_MS: "3600000".
  env: {}
  storage:
    # Allow 2.5 times the store plus 1 GiB (docs/operations/sizing.md). With the default retention, 20 GiB fit 1,000 small tasks
    # per second without idempotency keys. Kubernetes rejects later changes to the size and class of a StatefulSet.
    size: 20Gi
    className: ""
    directory: data # the data directory on the volume, which changes with each restore
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  # Runs each broker on its own machine. Turn this off only on a test cluster that has fewer machines than brokers.
  antiAffinity: true
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  http:
    enabled: false # serves the HTTP API and the web UI to other pods, and creates the Service NAME-http
    hosts: [] # further host names in URLs, such as that of an Ingress
  podTemplate: {} # merged into the pod template, as is each `podTemplate` below

updater:
  podTemplate: {}

# One Deployment for each entry, named after its key.
workers: {}
#  shop-worker:
#    image: shop          # required: FROM tq-worker, with your code in /srv/tq
#    app: shop.tasks:app  # required, unless `command` needs no app
#    command: [python, manage.py, tq_worker] # replaces `tq worker`, and receives the same arguments
#    secret: shop-worker  # the Secret with ca.pem and worker.key; defaults to the entry's key
#    replicas: 2
#    queues: [mail]       # defaults to the queues of the app's tasks
#    concurrency: 4
#    drainSeconds: 25     # how long running tasks have to finish when a pod stops
#    fallback: false      # true for another release, which takes only the tasks that the current code cannot run
#    args: [--max-memory-mb, "400"]
#    env: []              # this and the next four have the same form as in a pod
#    envFrom: []
#    resources: {}
#    nodeSelector: {}
#    tolerations: []
#    podTemplate: {}
#    autoscaling:         # replaces `replicas`; needs KEDA, `queues` and monitoring.prometheusUrl
#      minReplicas: 1
#      maxReplicas: 10    # required
#      backlogPerWorker: 4 # defaults to `concurrency`

backup:
  enabled: false
  claim: "" # an existing PersistentVolumeClaim that receives the backups
  schedule: "0 3 * * *" # in UTC
  keep: 7 # older backups are deleted after each successful one
  podTemplate: {}

# Stops all brokers, and starts a pod in which you can run `tq restore`.
restore: false
restorePodTemplate: {}

monitoring:
  enabled: false # creates PodMonitors for the Prometheus Operator
  # The Secret with ca.pem and prometheus.key. Defaults to the release name followed by "-monitoring".
  secret: ""
  # The brokers' job label, which must be unique to this cluster. The workers' label has "-workers" appended.
  job: tq
  labels: {} # the labels by which your Prometheus selects PodMonitors
  prometheusUrl: "" # where KEDA queries the backlog, such as http://prometheus-operated.monitoring.svc:9090
