//! The SnapshotMetadata service: streams the allocated ranges of a snapshot, or the ranges that
//! differ from another snapshot of its volume. Both calls are the same scan.
//!
//! The end of a stream tells a backup tool that it has every range. So a scan that is cut short for
//! any reason must end the stream with an error.

use std::sync::Arc;

use csi_proto::csi::v1::snapshot_metadata_server::SnapshotMetadata;
use csi_proto::csi::v1::{self as csi, BlockMetadata, BlockMetadataType};
use curve_types::BLOCK_SIZE;
use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use crate::clusters::Cluster;
use crate::controller::{Context, snapshots};
use crate::error::CsiError;
use crate::handle::SnapshotHandle;
use crate::rpc::Rpcs;
use crate::volumes::SnapshotInfo;
use crate::volumes::snapshot_reader::SnapshotReader;

/// Bytes of a snapshot that are scanned at a time. Their ranges take at most 1 MiB of memory.
const WINDOW: u64 = 512 << 20;
/// Ranges per message: under 100 KiB, where gRPC clients accept 4 MiB.
const RESULTS_MAX: usize = 4096;
/// Messages that wait for a slow client. One lets the scan overlap with the sending.
const MESSAGES_QUEUED_MAX: usize = 1;

/// A request of either kind.
struct Query {
    /// The name of the request's field, and its value.
    target: (&'static str, String),
    base: Option<String>,
    starting_offset: i64,
    max_results: i32,
}

/// A valid query, whose snapshots existed when it was made.
struct Scan {
    cluster: Cluster,
    target: SnapshotHandle,
    base: Option<SnapshotHandle>,
    /// Of the target, in bytes.
    size: u64,
    /// The starting offset, rounded down to a block.
    start: u64,
    results_max: usize,
}

/// The content of a response of either kind.
struct Batch {
    capacity: i64,
    ranges: Vec<BlockMetadata>,
}

/// Implements the service.
pub struct SnapshotMetadataService {
    rpcs: Rpcs,
    context: Arc<Context>,
}

impl SnapshotMetadataService {
    pub fn new(rpcs: Rpcs, context: Arc<Context>) -> Self {
        Self { rpcs, context }
    }

    /// Scans in a task of its own, which closes its session even if the client disconnects.
    fn stream<T: Send + 'static>(
        &self,
        method: &'static str,
        query: Query,
        respond: fn(Batch) -> T,
    ) -> Response<BoxStream<T>> {
        let (sender, batches) = mpsc::channel(MESSAGES_QUEUED_MAX);
        let (rpcs, context) = (self.rpcs.clone(), self.context.clone());
        let task = tokio::spawn(async move {
            rpcs.read(method, &query.target.1, run(&context, &query, sender)).await
        });
        let failure = stream::once(task).filter_map(async |ended| match ended {
            Ok(result) => result.err().map(Err),
            Err(error) => Some(Err(Status::internal(format!("scan: {error}")))),
        });
        let responses = ReceiverStream::new(batches).map(respond).map(Ok);
        Response::new(responses.chain(failure).boxed())
    }
}

#[tonic::async_trait]
impl SnapshotMetadata for SnapshotMetadataService {
    async fn get_metadata_allocated(
        &self,
        request: Request<csi::GetMetadataAllocatedRequest>,
    ) -> Result<Response<BoxStream<csi::GetMetadataAllocatedResponse>>, Status> {
        let request = request.into_inner();
        let query = Query {
            target: ("snapshot_id", request.snapshot_id),
            base: None,
            starting_offset: request.starting_offset,
            max_results: request.max_results,
        };
        Ok(self.stream("GetMetadataAllocated", query, |batch| csi::GetMetadataAllocatedResponse {
            block_metadata_type: BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: batch.capacity,
            block_metadata: batch.ranges,
        }))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<csi::GetMetadataDeltaRequest>,
    ) -> Result<Response<BoxStream<csi::GetMetadataDeltaResponse>>, Status> {
        let request = request.into_inner();
        let query = Query {
            target: ("target_snapshot_id", request.target_snapshot_id),
            base: Some(request.base_snapshot_id),
            starting_offset: request.starting_offset,
            max_results: request.max_results,
        };
        Ok(self.stream("GetMetadataDelta", query, |batch| csi::GetMetadataDeltaResponse {
            block_metadata_type: BlockMetadataType::VariableLength.into(),
            volume_capacity_bytes: batch.capacity,
            block_metadata: batch.ranges,
        }))
    }
}

async fn run(
    context: &Context,
    query: &Query,
    sender: mpsc::Sender<Batch>,
) -> Result<(), CsiError> {
    let scan = plan(context, query).await?;
    let snapshot = scan.target.snapshot;
    let open = context.clusters.call(&scan.cluster, "open the snapshot", |service| async move {
        service.open_snapshot(snapshot).await
    });
    let reader = open.await?;
    let sent = tokio::select! {
        sent = send_ranges(&scan, &reader, &sender) => sent,
        () = sender.closed() => Err(CsiError::Cancelled),
    };
    reader.close().await;
    // The chunks of a snapshot that was deleted during the scan may have looked empty.
    for handle in scan.base.into_iter().chain([scan.target]) {
        look_up(context, &scan.cluster, handle).await?;
    }
    sent
}

fn parse_snapshot(field: &'static str, id: &str) -> Result<SnapshotHandle, CsiError> {
    match id {
        "" => Err(CsiError::invalid(field, "is missing")),
        id => snapshots::parse_existing(id),
    }
}

async fn look_up(
    context: &Context,
    cluster: &Cluster,
    handle: SnapshotHandle,
) -> Result<SnapshotInfo, CsiError> {
    let what = format!("snapshot {handle}");
    match snapshots::look_up(context, cluster, handle).await? {
        info if info.deleting => Err(CsiError::Missing { what }),
        info if !info.ready => {
            Err(CsiError::Pending { what, reason: "it is not ready yet".into() })
        }
        info => Ok(info),
    }
}

async fn plan(context: &Context, query: &Query) -> Result<Scan, CsiError> {
    let Query { target: (field, target), base, starting_offset, max_results } = query;
    let target = parse_snapshot(field, target)?;
    let base = base.as_ref().map(|id| parse_snapshot("base_snapshot_id", id)).transpose()?;
    let results_max = match usize::try_from(*max_results) {
        Ok(0) => RESULTS_MAX,
        Ok(wanted) => wanted.min(RESULTS_MAX),
        Err(_) => {
            let reason = format!("is {max_results}: expected 0 or more");
            return Err(CsiError::invalid("max_results", reason));
        }
    };
    let cluster = match context.clusters.by_id(target.cluster).await {
        Err(CsiError::UnknownCluster { .. })
            if context.clusters.is_deleted(target.cluster).await? =>
        {
            return Err(CsiError::Missing { what: format!("the cluster of snapshot {target}") });
        }
        found => found?,
    };
    let SnapshotInfo { size, volume, moves, .. } = look_up(context, &cluster, target).await?;
    if let Some(base) = base {
        let found = if base.cluster == cluster.id {
            Some(look_up(context, &cluster, base).await?)
        } else {
            None
        };
        let invalid =
            |reason| Err(CsiError::invalid("base_snapshot_id", format!("is {base}: {reason}")));
        match found.filter(|found| found.volume == volume) {
            None => return invalid(format!("expected a snapshot of the same volume as {target}")),
            Some(found) if found.moves != moves => {
                return invalid(
                    "the volume has moved to another pool since, so a full backup is needed"
                        .to_owned(),
                );
            }
            Some(_) => {}
        }
    }
    let Some(start) = u64::try_from(*starting_offset).ok().filter(|start| *start <= size) else {
        let reason = format!("is {starting_offset}: expected 0 to {size}, the snapshot's size");
        return Err(CsiError::OutOfRange { field: "starting_offset", reason });
    };
    Ok(Scan { cluster, target, base, size, start: start - start % BLOCK_SIZE, results_max })
}

async fn send_ranges(
    scan: &Scan,
    reader: &SnapshotReader,
    sender: &mpsc::Sender<Batch>,
) -> Result<(), CsiError> {
    let send = async |ranges| {
        let batch = Batch { capacity: scan.size as i64, ranges };
        sender.send(batch).await.map_err(|_| CsiError::Cancelled)
    };
    let (base, mut has_sent) = (scan.base.map(|base| base.snapshot), false);
    for window in scan.start / WINDOW..scan.size.div_ceil(WINDOW) {
        let within = scan.start.max(window * WINDOW)..scan.size.min((window + 1) * WINDOW);
        let ranges = reader.changes(within, base).await.map_err(CsiError::Scan)?;
        for ranges in ranges.chunks(scan.results_max) {
            let convert = |range: &std::ops::Range<u64>| BlockMetadata {
                byte_offset: range.start as i64,
                size_bytes: (range.end - range.start) as i64,
            };
            send(Vec::from_iter(ranges.iter().map(convert))).await?;
            has_sent = true;
        }
    }
    // The client needs the capacity even if there are no ranges.
    if has_sent { Ok(()) } else { send(Vec::new()).await }
}
