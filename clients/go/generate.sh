#!/usr/bin/env bash
# Compiles proto/meridian/v1 to the package meridianv1. The result is committed, because Go installs modules from their source.
# With --check, only compares. Needs Go and npm.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
tools=$PWD/../../target/clients/go-generate
module=$(go list -m)

GOBIN=$tools go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
GOBIN=$tools go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
npm install --silent --prefix "$tools" --no-audit --no-fund @bufbuild/buf@1.76.0
plugin() { printf '{"local": "protoc-gen-%s", "out": ".", "opt": "module=%s"}' "$1" "$module"; }
rm -rf "$tools/meridianv1"
PATH=$tools:$PATH "$tools/node_modules/.bin/buf" generate ../../proto --path ../../proto/meridian/v1 --output "$tools" \
  --template "{\"version\": \"v2\", \"plugins\": [$(plugin go), $(plugin go-grpc)]}"

if [ "${1-}" = --check ]; then
  diff -rq "$tools/meridianv1" meridianv1 || { echo "error: run clients/go/generate.sh" >&2; exit 1; }
else
  rm -rf meridianv1
  cp -R "$tools/meridianv1" .
fi
