"""An OpenTelemetry collector that remembers the spans of nodes."""

from concurrent.futures import ThreadPoolExecutor

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc


class Collector(trace_service_pb2_grpc.TraceServiceServicer):
    def __init__(self):
        self._spans = []
        self._server = grpc.server(ThreadPoolExecutor(2), options=[("grpc.so_reuseport", 0)])
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self, self._server)
        self.endpoint = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def Export(self, request, _context):
        for process in request.resource_spans:
            for scope in process.scope_spans:
                self._spans.extend(scope.spans)
        return trace_service_pb2.ExportTraceServiceResponse()

    def children(self, trace_id, span_id):
        """The names of the spans below a span. The ids are hexadecimal."""
        parent = (bytes.fromhex(trace_id), bytes.fromhex(span_id))
        return {span.name for span in list(self._spans) if (span.trace_id, span.parent_span_id) == parent}

    def close(self):
        self._server.stop(None).wait()
