#!/usr/bin/env bash
# Checks the TypeScript client, and installs the tarball of `npm pack`.
# shellcheck source=clients/conformance/programs/install.sh
. "$(dirname "$0")/../install.sh"

export npm_config_audit=false npm_config_fund=false npm_config_loglevel=error
copy_source clients/typescript proto/meridian
client=$PWD/source/clients/typescript
(cd "$client" && npm ci && npm pack --silent && npm run --silent lint && npm run --silent reference)

mkdir user
cd user
echo '{"type": "module"}' >package.json
npm install "$client"/meridian-kv-*.tgz
cp "$here"/*.ts "$root/benches/clients/gets.ts" .
program_of_page typescript ts >page.ts
cat >tsconfig.json <<JSON
{"compilerOptions": {"strict": true, "target": "es2022", "lib": ["es2023", "esnext.disposable"], "module": "nodenext",
  "typeRoots": ["$client/node_modules/@types"]}}
JSON
PATH=$client/node_modules/.bin:$PATH
prettier --check --log-level warn --print-width 120 --single-quote ./*.ts
eslint --config "$client/eslint.config.mjs" --max-warnings 0 ./*.ts
tsc
node "$here/interface.mjs" "$client" >../interface.txt
cd ..

cp -R user user-planted
calls=node_modules/meridian-kv/dist/calls.js
planted "user/$calls" 's/op(session)/op(undefined)/' >"user-planted/$calls"
command_of program node "$PWD/user/program.js"
command_of planted node "$PWD/user-planted/program.js"
command_of page node "$PWD/user/page.js"
command_of gets node "$PWD/user/gets.js"
command_of native node "$PWD/user/native.test.js"
