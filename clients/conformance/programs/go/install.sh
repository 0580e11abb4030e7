#!/usr/bin/env bash
# Checks the Go client, and installs it from a git repository as `go get` would from the real one.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

module=github.com/meridian-kv/meridian
export CGO_ENABLED=0
"$root/clients/go/generate.sh" --check
go -C "$root/clients/go" vet ./...

copy_source clients/go
# With fixed dates, the same files get the same version, so the module cache does not grow with each run.
git -C source init --quiet
git -C source add .
GIT_AUTHOR_DATE='1700000000 +0000' GIT_COMMITTER_DATE='1700000000 +0000' \
  git -C source -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit --quiet --message test
mkdir -p user/leaderboard user/rates shop
cp "$root/benches/clients/rates.go" user/rates
cp -R "$here"/*.go "$here/interface" "$here/traced" user
cp "$root/examples/leaderboard/main.go" user/leaderboard
cp "$root/examples/tracing/hook.go" user/traced
program_of_page go go >shop/main.go
unformatted=$(gofmt -d source user shop)
[ -z "$unformatted" ] || { echo "$unformatted"; exit 1; }

# The page, as it stands.
(cd shop && program_of_page go sh | MERIDIAN_SOURCE=$root bash -e && go vet . && go build -o ../page .)
go -C "$root/clients/go" test -c -o "$PWD/suspension" ./internal/uptime
go -C "$root/clients/go" test . ./keys

export GOPRIVATE=$module GIT_ALLOW_PROTOCOL=file
export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=url.file://$PWD/source.insteadOf GIT_CONFIG_VALUE_0=https://$module
cd user
go mod init example.com/user 2>/dev/null
go get "$module/clients/go@$(git -C ../source rev-parse HEAD)"
# The module of gRPC names the version of OpenTelemetry.
go get ./traced
go vet ./...
go build -o ../program .
go build -o ../leaderboard ./leaderboard
go build -o ../traced ./traced
go build -o ../rates ./rates
go test -c -o ../native .
go run ./interface ../source/clients/go >../interface.txt

planted "$root/clients/go/write_sessions.go" '/number.ClientId = /d' >../source/clients/go/write_sessions.go
go mod edit -replace "$module/clients/go=../source/clients/go"
go build -o ../planted .
