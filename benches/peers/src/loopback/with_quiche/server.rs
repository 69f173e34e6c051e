//! The server has a socket and a thread for each connection.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    thread,
};

use bytes::Bytes;
use quiche::{ConnectionId, Header, RecvInfo};

use super::{Settings, link::Link, wire::Wire};
use crate::{
    Result,
    loopback::{CHUNK_BYTES, Job, frames::FrameBuffer, workloads::Work},
    sockets::udp_socket,
    threads::{spawn_small, warn_if_stopped},
};

pub(crate) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let settings = Arc::new(Settings::new(job)?);
    let count = match job.work() {
        // The client opens one extra connection before the measurement.
        Work::Idle { connections } => connections + 1,
        work => work.connections(),
    };
    let sockets = (0..count)
        .map(|_| udp_socket())
        .collect::<io::Result<Vec<_>>>()?;
    let addrs = sockets
        .iter()
        .map(UdpSocket::local_addr)
        .collect::<io::Result<_>>()?;

    if let Work::Idle { .. } = job.work() {
        thread::spawn(move || warn_if_stopped(spawn_on_demand(sockets, &settings)));
    } else {
        for socket in sockets {
            spawn(socket, &settings)?;
        }
    }
    Ok(addrs)
}

/// Starts each thread only when its client connects. So the measured memory of a connection
/// includes that of its thread.
fn spawn_on_demand(sockets: Vec<UdpSocket>, settings: &Arc<Settings>) -> Result<()> {
    for socket in sockets {
        socket.peek_from(&mut [0])?;
        spawn(socket, settings)?;
    }
    Ok(())
}

fn spawn(socket: UdpSocket, settings: &Arc<Settings>) -> Result<()> {
    let settings = Arc::clone(settings);
    spawn_small(move || warn_if_stopped(serve(&socket, &settings)))?;
    Ok(())
}

/// Serves the connections on this socket, one after the other.
fn serve(socket: &UdpSocket, settings: &Settings) -> Result<()> {
    let local = socket.local_addr()?;
    let mut buffer = vec![0; 65_536];
    loop {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(None)?;
        let (bytes, from) = socket.recv_from(&mut buffer)?;
        let info = RecvInfo { from, to: local };
        let Some(mut link) = accept(socket, settings, &mut buffer[..bytes], info)? else {
            continue;
        };

        let served = match settings.work {
            Work::Bulk => count_bytes(&mut link),
            _ => echo(&mut link),
        };
        // These two only mean that the client has closed its connection or its socket.
        if let Err(error) = served
            && !matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionRefused
            )
        {
            eprintln!("a connection failed: {error}");
        }
    }
}

/// Returns `None` if the datagram does not begin a connection.
fn accept(
    socket: &UdpSocket,
    settings: &Settings,
    datagram: &mut [u8],
    info: RecvInfo,
) -> Result<Option<Link>> {
    let header = Header::from_slice(datagram, quiche::MAX_CONN_ID_LEN)?;
    if header.ty != quiche::Type::Initial {
        return Ok(None);
    }
    let id = ConnectionId::from_vec(header.dcid.to_vec());
    let quic =
        quiche::accept_with_buf_factory(&id, None, info.to, info.from, &mut settings.config())?;

    // In the handshake workloads, each connection comes from another address, so the socket must
    // receive from all.
    let is_connected = !matches!(settings.work, Work::Handshakes { .. });
    if is_connected {
        socket.connect(info.from)?;
    }
    let wire = Wire::new(socket.try_clone()?, is_connected, settings.work)?;

    let mut link = Link::new(quic, wire, info.to, info.from);
    link.quic.recv(datagram, info)?;
    link.flush()?;
    Ok(Some(link))
}

/// Reads until the end, then sends back the number of bytes.
fn count_bytes(link: &mut Link) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut total = 0_u64;
    while let bytes @ 1.. = link.read(&mut buffer)? {
        total += bytes as u64;
    }
    link.finish(Bytes::copy_from_slice(&total.to_be_bytes()))?;

    // Continues until the client closes the connection.
    loop {
        link.receive()?;
        link.flush()?;
    }
}

fn echo(link: &mut Link) -> io::Result<()> {
    let mut requests = FrameBuffer::new();
    loop {
        let bytes = link.read(requests.room())?;
        link.write(Bytes::copy_from_slice(requests.take_frames(bytes)))?;
    }
}
