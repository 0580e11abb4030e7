module github.com/meridian-kv/meridian/clients/go

go 1.27.0

require (
	github.com/planetscale/vtprotobuf v0.6.2
	golang.org/x/sys v0.51.0
	golang.org/x/text v0.45.0
	google.golang.org/genproto/googleapis/rpc v0.0.0-20261221170044-6871568f69e5
	google.golang.org/grpc v1.86.0
	google.golang.org/protobuf v1.36.12
)

require golang.org/x/net v0.65.0 // indirect
