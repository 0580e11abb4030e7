#!/usr/bin/env bash
# Compiles proto/meridian/v1 to the package meridianv1. The result is committed, because Go installs modules from their source.
# With --check, only compares. Needs Go and npm.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
tools=$PWD/../../target/clients/go-generate
module=$(go list -m)

GOBIN=$tools go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
GOBIN=$tools go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
GOBIN=$tools go install github.com/planetscale/vtprotobuf/cmd/protoc-gen-go-vtproto@v0.6.2
npm install --silent --prefix "$tools" --no-audit --no-fund @bufbuild/buf@1.76.0

# Runs a plugin with further options. The other arguments tell buf the files.
generate() {
  local plugin="{\"local\": \"$tools/protoc-gen-$1\", \"out\": \".\", \"opt\": \"module=$module$2\"}"
  "$tools/node_modules/.bin/buf" generate ../../proto "${@:3}" --output "$tools" \
    --template "{\"version\": \"v2\", \"plugins\": [$plugin]}"
}
rm -rf "$tools/meridianv1"
v1=../../proto/meridian/v1
generate go "" --path $v1
generate go-grpc "" --path $v1
# vtprotobuf encodes the messages of the pipeline without reflection, and decodes into messages that the client reuses.
generate go-vtproto ,features=marshal+unmarshal+size --path $v1/kv.proto --path $v1/types.proto

if [ "${1-}" = --check ]; then
  diff -rq "$tools/meridianv1" meridianv1 || { echo "error: run clients/go/generate.sh" >&2; exit 1; }
else
  rm -rf meridianv1
  cp -R "$tools/meridianv1" .
fi
