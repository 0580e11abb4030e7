package meridian

import (
	"bytes"

	pb "github.com/meridian-kv/meridian/clients/go/meridianv1"
)

const (
	// The highest limit of a scan that names its partition.
	shortScanRows = 256
	// After one partition was not enough, this many reads of the keyspace name none. So few reads are sent twice.
	unroutedAfterMiss = 32
)

// askRange sends a scan or a count. If one partition will probably have the whole answer, the request names it, as a get does.
// Such an answer has no page token. So if it is incomplete, the request is sent again without the Route.
func (r *reading) askRange(c call, request *pb.Request, way route) (*pb.Reply, *Error) {
	var partition uint64
	if way.target != "" && r.mayNamePartition() {
		partition = way.list.partitionFor(request)
	}
	if partition != 0 {
		request.Route = &pb.Route{Partition: partition}
	}
	c.first = way.link
	reply, err := c.ask(request)
	if err == nil && request.Route != nil && !isComplete(request, reply) {
		way.list.unroutedReads.Store(unroutedAfterMiss)
		request.Route = nil
		reply, err = c.ask(request)
	}
	// The partition may have been split.
	if partition != 0 && request.Route == nil {
		way.list.refresh()
	}
	way.confirmRange(reply, err)
	return reply, err
}

// partitionFor returns the partition that a scan or a count should name, or 0.
func (list *leaderList) partitionFor(request *pb.Request) uint64 {
	if list.unroutedReads.Load() > 0 {
		list.unroutedReads.Add(-1)
		return 0
	}
	scan := request.GetScan()
	keys := request.GetCount().GetRange()
	if scan != nil {
		keys = scan.Range
	}
	known := list.partitions.Load()
	// A replica would refuse neither inverted bounds nor wrong integers.
	if scan != nil && !isShort(scan) || !hasOrderedBytes(known) || isBeyond(keys.Lower.GetKey(), keys.Upper) {
		return 0
	}
	lowest := atEdge(known.Partitions, keys, lowerEdge)
	highest := atEdge(known.Partitions, keys, upperEdge)
	if lowest != highest && (scan == nil || scan.Offset != 0) {
		return 0
	} else if scan.GetOrder() == pb.Order_ORDER_DESCENDING {
		return highest.GetId()
	}
	return lowest.GetId()
}

func isShort(scan *pb.ScanRequest) bool {
	isPlain := scan.PageRows == 0 && len(scan.PageToken) == 0 && len(scan.Delimiter) == 0 && !scan.WithChecks
	return isPlain && scan.Limit != nil && *scan.Limit <= shortScanRows
}

func hasOrderedBytes(known *pb.ListPartitionsReply) bool {
	all := known.GetKeyspaces()
	return len(all) == 1 && all[0].Layout == pb.Layout_LAYOUT_ORDERED && all[0].Keys == pb.KeyKind_KEY_KIND_BYTES
}

// isComplete reports whether the answer of one partition reaches the limit, or the far end of the range. The replica has
// checked that it owns the near end.
func isComplete(request *pb.Request, reply *pb.Reply) bool {
	scan := request.GetScan()
	page := reply.GetScan()
	switch {
	case scan == nil:
		return reachesUpper(reply.GetCount().GetCovered(), request.GetCount().Range.Upper)
	case uint64(len(page.GetRows())) == *scan.Limit:
		return true
	case scan.Order == pb.Order_ORDER_DESCENDING:
		return reachesLower(page.GetCovered(), scan.Range.Lower)
	}
	return reachesUpper(page.GetCovered(), scan.Range.Upper)
}

func reachesUpper(covered *pb.Covered, upper *pb.Bound) bool {
	end := covered.GetRange().GetUpper()
	return end == nil || isBeyond(end.Key, upper)
}

func reachesLower(covered *pb.Covered, lower *pb.Bound) bool {
	first := lower.GetKey()
	if lower != nil && !lower.Inclusive {
		first = append(bytes.Clone(first), 0)
	}
	return bytes.Compare(covered.GetRange().GetLower().GetKey(), first) <= 0
}
