version: v2
clean: true
inputs:
  - directory: ../../proto
    paths: [../../proto/meridian/v1/kv.proto, ../../proto/meridian/v1/topology.proto, ../../proto/meridian/v1/types.proto]
  - directory: proto
plugins:
  - local: protoc-gen-ts_proto
    out: src/generated
    opt: [forceLong=bigint, env=node, importSuffix=.js, outputServices=false, outputJsonMethods=false, useExactTypes=false]
