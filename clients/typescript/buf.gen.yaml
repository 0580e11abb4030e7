version: v2
clean: true
inputs:
  - directory: ../../proto
    paths: [../../proto/meridian/v1]
    types: [meridian.v1.Kv, meridian.v1.Topology, meridian.v1.Admin.CreateKeyspace, meridian.v1.Admin.ListKeyspaces]
  - directory: proto
plugins:
  - local: protoc-gen-ts_proto
    out: src/generated
    opt: [forceLong=bigint, env=node, importSuffix=.js, outputServices=false, outputJsonMethods=false, useExactTypes=false]
