//! The options of the sockets of clients.

use meridian_env::{net, os};
use socket2::{SockRef, TcpKeepalive};
use std::time::Duration;

/// The kernel takes no more unsent bytes than this. The rest of an answer stays in the node's budget, where its rules see it.
/// Bytes that are on their way do not count, so long links stay as fast.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// HTTP/1 and WebSockets have no pings of the node. The kernel begins to probe a client that is silent for this long.
const PROBE_AFTER: Duration = Duration::from_secs(30);
/// Linux gives up after nine probes.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// Limits what a client that is frozen or gone can hold. The connection works without these options, so errors are ignored.
pub(super) fn prepare_for_client(stream: &net::Stream) {
    let net::Stream::Tcp(socket) = stream else { return };
    let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY);
    let _unsupported = SockRef::from(socket).set_tcp_keepalive(&probes);
    let _unsupported = os::limit_unsent_bytes(socket, UNSENT_BYTES_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{io::AsyncWriteExt as _, time::timeout};

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux has the limit")]
    async fn the_kernel_takes_little_for_a_client_that_reads_nothing() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(16 << 10).unwrap();
        let _frozen = client.connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = net::Stream::Tcp(listener.accept().await.unwrap().0);
        prepare_for_client(&stream);

        let mut taken = 0;
        while let Ok(written) = timeout(Duration::from_millis(100), stream.write(&[0; 4 << 10])).await {
            taken += written.unwrap();
        }
        assert!(taken < 2 * UNSENT_BYTES_MAX as usize, "{taken}");
    }
}
