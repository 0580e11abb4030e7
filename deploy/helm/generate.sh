#!/usr/bin/env bash
# Generates deploy/kubernetes*.yaml from the chart. Also copies the alerts and the dashboard into the chart, because Helm reads no
# file outside of it. With --check, changes nothing, and fails if a file is out of date. Needs helm.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly MODE=$*
[[ $MODE =~ ^(--check)?$ ]] || { echo "usage: deploy/helm/generate.sh [--check]" >&2; exit 2; }

# store FILE TEXT
store() {
  if [ -z "$MODE" ]; then
    printf '%s\n' "$2" >"$1"
  elif ! diff -u "$1" - <<<"$2"; then
    echo "error: deploy/$1 is out of date: change its source, and run deploy/helm/generate.sh" >&2
    exit 1
  fi
}

# manifest FILE TEMPLATE...
# The comment at the top of the file comes from standard input. In these files, one secret has all variables of the backups.
manifest() {
  local text template
  text=$(cat)$'\n#\n# deploy/helm/generate.sh generates this file from the Helm chart. Edit only a copy.'
  for template in "${@:2}"; do
    text+=$'\n'$(helm template meridian helm/meridian --namespace default --show-only "templates/$template.yaml" --set image=meridian \
      --set backup.scheduled.enabled=true,backup.follow.enabled=true,backup.secret=meridian-backup,backup.encrypt=false |
      sed -e '/^# Source: /d' -e '/^$/d')
  done
  store "$1" "$text"
}

for file in alerts.yaml grafana.json; do
  store "helm/meridian/generated/$file" "$(<"monitoring/$file")"
done

manifest kubernetes.yaml services nodes disruption-budget init <<'END'
# Three nodes with encrypted connections, and a job that forms the cluster. Build and push the image of deploy/Dockerfile, and write
# its name into both places that say `image:`. Make the certificates once, then apply this file:
#
#   meridian cert new certs '*.meridian.default.svc' meridian-client.default.svc      # the namespace is `default`
#   kubectl create secret generic meridian-tls --from-file=certs/node
#   kubectl apply -f deploy/kubernetes.yaml
#   kubectl exec meridian-0 -- meridian cluster status
#
# If the pods have only IPv6 addresses, write [::] instead of 0.0.0.0 below. See docs/operate/kubernetes.md.
END

manifest kubernetes-backup.yaml backup backup-verify <<'END'
# Backups of the cluster in kubernetes.yaml to S3, every six hours, and a check of the newest one every day. See docs/operate/backup.md.
#
#   (umask 077; set -C; openssl rand -hex 32 >backup.key)   # keep a copy away from the cluster: without it, nobody can restore
#   kubectl create secret generic meridian-backup-key --from-file=backup.key
#   kubectl create secret generic meridian-backup --from-literal=TARGET=s3://BUCKET/PATH \
#     --from-literal=MERIDIAN_BACKUP_KEY_FILE=/etc/meridian/key/backup.key \
#     --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=… --from-literal=AWS_REGION=…
#   kubectl apply -f deploy/kubernetes-backup.yaml
#   kubectl create job --from=cronjob/meridian-backup first-backup
#
# For backups without encryption, leave out the key and MERIDIAN_BACKUP_KEY_FILE.
END

manifest kubernetes-backup-follow.yaml backup-follow <<'END'
# Copies every change of the cluster in kubernetes.yaml to S3, and makes the backups that it needs. See docs/operate/backup.md.
#
# Make the secrets as the top of kubernetes-backup.yaml says. The jobs of that file can run beside this one. Then:
#
#   kubectl apply -f deploy/kubernetes-backup-follow.yaml
#   kubectl logs deployment/meridian-backup-follow
END
