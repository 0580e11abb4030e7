#!/usr/bin/env bash
# Builds Kubernetes' API server, controllers, kubectl and tests from its Go modules, for kubernetes_conformance.py.
#
#   tests/manual/kubernetes-build.sh FOLDER [VERSION]
set -euo pipefail

readonly MODULE=k8s.io/kubernetes
folder=${1:?name a folder for the programs}
version=${2:-1.37.3}

mkdir -p "$folder"
cd "$folder"
rm -f go.mod go.sum
go mod init programs
go mod edit -require "$MODULE@v$version"

# Kubernetes takes its libraries from its own tree, which the module lacks. They are published with a major version of 0.
libraries=$(awk '/=> \.\/staging/ { print $1 }' "$(GOFLAGS=-mod=mod go list -m -f '{{.GoMod}}' "$MODULE@v$version")")
for library in $libraries; do
  go mod edit -replace "$library=$library@v0.${version#1.}"
done

# Without debug data and inlining, the build takes far less time and disk.
flags=(-mod=mod -gcflags 'all=-dwarf=false -l' -ldflags "-s -X k8s.io/component-base/version.gitVersion=v$version")
export CGO_ENABLED=0
go build "${flags[@]}" -o . "$MODULE"/cmd/kube{-apiserver,-controller-manager,ctl} github.com/onsi/ginkgo/v2/ginkgo
go test "${flags[@]}" -vet=off -c -o e2e.test "$MODULE/test/e2e"
