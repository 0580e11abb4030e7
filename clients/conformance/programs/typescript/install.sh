#!/usr/bin/env bash
# Checks the TypeScript client, and installs it from a git repository as its page says.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error

copy_source clients/typescript proto/meridian
git -C source init --quiet
git -C source add .
git -C source -c user.name=test -c user.email=test@localhost -c commit.gpgsign=false commit --quiet --message source

# The page, as it stands.
mkdir shop user
cd shop
MERIDIAN_GIT_URL=file://$PWD/../source bash -ec "$(program_of_page typescript sh)" >/dev/null
program_of_page typescript ts >shop.ts
cp "$root/examples/leaderboard/leaderboard.ts" .
npx tsc

cd ../user
echo '{"type": "module"}' >package.json
client=$(cd ../meridian-source/clients/typescript && pwd)
(cd "$client" && npm run --silent lint && npm run --silent reference)

# The SDK accepts no later release of the API.
npm install --save-exact ../shop/meridian-kv-*.tgz @opentelemetry/api@1.9.1 @opentelemetry/sdk-trace-node@2.12.2 esbuild@0.28.2
cp "$here"/*.ts "$here"/*.cts "$root/benches/clients/rates.ts" "$root"/examples/*/*.ts ../shop/shop.ts .
cat >tsconfig.json <<JSON
{"compilerOptions": {"strict": true, "target": "esnext", "module": "nodenext", "types": ["node"],
  "typeRoots": ["$client/node_modules/@types"]}}
JSON
PATH=$client/node_modules/.bin:$PATH
prettier --check --log-level warn --print-width 120 --single-quote ./*.ts ./*.cts
eslint --config "$client/eslint.config.mjs" --max-warnings 0 ./*.ts ./*.cts
tsc
# Programs with older settings must still compile, with the last TypeScript that has them.
for modules in commonjs:node10 node16:node16 preserve:bundler; do
  tsc6 --ignoreConfig --ignoreDeprecations 6.0 --noEmit --strict --skipLibCheck --esModuleInterop \
    --target es2022 --lib es2023,esnext.disposable --types node \
    --typeRoots "$client/node_modules/@types" --module "${modules%:*}" --moduleResolution "${modules#*:}" required.cts
done
node --no-require-module required.cjs
node "$here/uptime.mjs" "$PWD/node_modules/meridian-kv/dist/connection/uptime.js"
node "$here/interface.mjs" "$client" >../interface.txt
cd ..

cp -R user user-planted
calls=node_modules/meridian-kv/dist/calls.js
planted "user/$calls" 's/op(session)/op(undefined)/' >"user-planted/$calls"
command_of program node "$PWD/user/program.js"
command_of planted node "$PWD/user-planted/program.js"
command_of page node "$PWD/shop/shop.js"
command_of leaderboard node "$PWD/shop/leaderboard.js"
command_of rates node "$PWD/user/rates.js"
command_of traced node "$PWD/user/traced.js"
command_of native node "$PWD/user/native.test.js"
