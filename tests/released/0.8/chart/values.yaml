# docs/operate/kubernetes.md has examples. NAME below stands for the name of the cluster.

# Name of the cluster, with which the names of all objects begin. By default that of the Helm release. It cannot change later.
# A subchart needs one, because its parent uses the name of the release.
name: ""

# Required: the image that you have built from deploy/Dockerfile, with its tag or digest.
image: ""
imagePullPolicy: ""
imagePullSecrets: [] # such as [{name: registry}]

# Number of nodes. Before you lower it, decommission the nodes with the highest numbers.
nodes: 3
# Replicas of each partition. It counts only when the cluster is formed; later, use `meridian keyspace alter`.
replicationFactor: 3
# Settings of the nodes, nested as in their TOML file: {split_bytes: 32MiB, log: {format: json}}.
settings: {}
# Listen on IPv6. Needed if pods have only IPv6 addresses.
ipv6: false

# For each node. A node refuses writes when its rows take 80 % of the memory limit, or its process nearly 90 %.
resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 2Gi
# For each pod that forms the cluster, or makes, verifies or restores backups.
jobResources: {}

# The volume of each node. Kubernetes refuses to change these values later.
storage:
  size: 20Gi
  className: "" # empty for the default class

# Whether the nodes must run apart (`required`), or may run together if there is no other room (`preferred`).
spread:
  machines: required
  zones: preferred

# Limits how many nodes `kubectl drain` may evict at a time.
disruptionBudget:
  enabled: true
  maxUnavailable: 1
# Upgrade although that restarts or removes a node which the cluster may need. Pass it with --set, for one upgrade.
skipUpgradeCheck: false

# The user and the group of all pods. `auto` leaves them to the platform, which must also set `fsGroup`. Choose before you install.
userId: 7170
# For all pods, as in Kubernetes.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

tls:
  # The secret with tls.crt, tls.key and ca.crt. By default NAME-tls.
  secret: ""
  certManager:
    # Let cert-manager make and renew that secret.
    enabled: false
    # Your issuer, such as {kind: ClusterIssuer, name: internal}. Without one, the cluster gets a CA of its own.
    issuerRef: {}
    # Further host names at which programs reach the nodes.
    dnsNames: []
    clusterDomain: cluster.local

# etcd's API at each node.
etcd:
  enabled: false
  port: 2379

backup:
  # s3://BUCKET/PATH, or /backups/FOLDER on `volumeClaim`. If it is empty, `secret` must have the variable TARGET.
  target: ""
  # A secret with environment variables, such as AWS_ACCESS_KEY_ID.
  secret: ""
  # An existing service account, for access to S3 through a role.
  serviceAccountName: ""
  # An existing claim, which is mounted at /backups. Pods on several machines use it, so it needs ReadWriteMany.
  volumeClaim: ""
  # Require the key. If this is false, backups are encrypted only if `secret` sets MERIDIAN_BACKUP_KEY_FILE.
  encrypt: true
  # The secret with the file backup.key. By default NAME-backup-key.
  keySecret: ""
  # How far back a restore can go, in days or hours.
  keep: 30d
  scheduled:
    enabled: false
    schedule: "0 */6 * * *"
    options: [] # further arguments of `meridian backup create`, such as [--rate, 50MB/s]
  # Copies every change, so that any second can be restored. It makes the backups that it needs.
  follow:
    enabled: false
    options: [] # further arguments of `meridian backup follow`, such as [--every, 2s]
  # Reads the newest backup, if `scheduled` or `follow` is enabled.
  verify:
    enabled: true
    schedule: "0 3 * * *"

# Prepares a restore with the secrets and the claim of `backup`. Only this command starts it:
#   kubectl create job --from=cronjob/NAME-restore restore
restore:
  source: "" # the target that has the backups
  options: [] # further arguments of `meridian backup restore`, such as [--users]

# The first two need the Prometheus operator. The labels are those by which Prometheus and Grafana select their objects.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  alerts:
    enabled: false
    without: [] # names of rules to leave out, such as [MeridianBackupUnknown]
    labels: {}
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"
