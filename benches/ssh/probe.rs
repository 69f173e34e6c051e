//! The two ends of a forwarded port. Each is this program again, started in the namespace of its
//! host.

use std::{
    error::Error,
    io::{self, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    process::ExitCode,
    thread,
    time::Instant,
};

use kit::{report::Spread, wait::TIMEOUT};

pub(crate) const SERVE: &str = "--serve";
pub(crate) const MEASURE: &str = "--measure";
pub(crate) const SERVER_PORT: u16 = 9_000;

/// The first byte of a connection says what the server does. It sends each byte back, or it counts
/// them and sends their number.
const ECHO: u8 = b'e';
const COUNT: u8 = b'c';

const OPENINGS: usize = 200;
const ROUND_TRIPS: usize = 2_000;

pub(crate) fn serve() -> Result<ExitCode, Box<dyn Error>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, SERVER_PORT))?;
    println!("listening");
    loop {
        let (socket, _) = listener.accept()?;
        thread::spawn(move || answer(socket));
    }
}

fn answer(mut socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut byte = [0];
    socket.read_exact(&mut byte)?;
    if byte == [COUNT] {
        let count = io::copy(
            &mut BufReader::with_capacity(1 << 20, &socket),
            &mut io::sink(),
        )?;
        return socket.write_all(&count.to_le_bytes());
    }

    loop {
        socket.write_all(&byte)?;
        socket.read_exact(&mut byte)?;
    }
}

/// Prints the megabytes a second, and the median microseconds of a round trip and of an opening.
pub(crate) fn measure(port: u16, mebibytes: u32) -> Result<ExitCode, Box<dyn Error>> {
    // The forwarder is ready for a connection only once that has carried a byte.
    let opening = median_micros(OPENINGS, || echo(&connect(port)?))?;
    let socket = connect(port)?;
    let round_trip = median_micros(ROUND_TRIPS, || echo(&socket))?;
    println!("{} {round_trip} {opening}", rate(port, mebibytes)?);
    Ok(ExitCode::SUCCESS)
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

fn echo(mut socket: &TcpStream) -> io::Result<()> {
    socket.write_all(&[ECHO])?;
    socket.read_exact(&mut [0])
}

fn median_micros(count: usize, mut step: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let mut times = Vec::new();
    for _ in 0..count {
        let started_at = Instant::now();
        step()?;
        times.push(started_at.elapsed().as_secs_f64() * 1e6);
    }
    Ok(Spread::of(times).expect("there are steps").median)
}

fn rate(port: u16, mebibytes: u32) -> Result<f64, Box<dyn Error>> {
    let block = vec![0; 1 << 20];
    let mut socket = connect(port)?;
    let started_at = Instant::now();
    socket.write_all(&[COUNT])?;
    for _ in 0..mebibytes {
        socket.write_all(&block)?;
    }
    socket.shutdown(Shutdown::Write)?;

    let mut count = [0; 8];
    socket.read_exact(&mut count)?;
    let bytes = u64::from(mebibytes) << 20;
    if u64::from_le_bytes(count) != bytes {
        return Err("the server has not got all bytes".into());
    }
    Ok(bytes as f64 / 1e6 / started_at.elapsed().as_secs_f64())
}
