//! Servers on loopback: one with images, one that never answers, and one that passes requests on to a node.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use unibody_harness::free_address;

pub(super) struct Mock {
    pub(super) address: String,
    connections: Arc<AtomicUsize>,
}

impl Mock {
    /// `serve` gets each connection with its number.
    fn new(serve: impl Fn(TcpStream, usize) -> io::Result<()> + Clone + Send + 'static) -> Self {
        let (address, connections) = (free_address(), Arc::<AtomicUsize>::default());
        let (listener, count) = (TcpListener::bind(&address).unwrap(), Arc::clone(&connections));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (serve, number) = (serve.clone(), count.fetch_add(1, SeqCst));
                std::thread::spawn(move || serve(stream, number));
            }
        });
        Mock { address, connections }
    }

    /// Serves the files of a directory. The first `stalls` answers stop in their middle. `/to/REST` redirects to `/REST`,
    /// `/at/REST` to `http://REST`, and `/endless.raw` never ends.
    pub(super) fn files(dir: String, stalls: usize) -> Self {
        Mock::new(move |mut stream, number| {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let path = head
                .first()
                .and_then(|line| line.split([' ', '?']).nth(1))
                .unwrap_or_default();
            let elsewhere = path.strip_prefix("/at/").map(|rest| format!("http://{rest}"));
            if let Some(to) = path.strip_prefix("/to").or(elsewhere.as_deref()) {
                return write!(
                    stream,
                    "HTTP/1.0 302 Found\r\nlocation: {to}\r\ncontent-length: 5\r\n\r\nmoved"
                );
            }
            if path == "/endless.raw" {
                write!(stream, "HTTP/1.0 200 OK\r\n\r\n")?;
                return io::copy(&mut io::repeat(7), &mut stream).map(drop);
            }
            let Ok(file) = std::fs::read(format!("{dir}{path}")) else {
                return write!(stream, "HTTP/1.0 404 Not Found\r\n\r\n");
            };
            write!(
                stream,
                "HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n",
                file.len()
            )?;
            stream.write_all(&file[..file.len() / if number < stalls { 2 } else { 1 }])?;
            io::copy(&mut stream, &mut io::sink()).map(drop)
        })
    }

    pub(super) fn silent() -> Self {
        Mock::new(|mut stream, _| io::copy(&mut stream, &mut io::sink()).map(drop))
    }

    /// Leads to a node. It cuts a connection when clients have sent `cut` bytes in all, and loses all that follows `stall`.
    pub(super) fn bad_link(node: String, cut: usize, stall: usize) -> Self {
        let sent = Arc::<AtomicUsize>::default();
        Mock::new(move |mut client, _| {
            let (mut node, mut piece) = (TcpStream::connect(&node)?, vec![0; 64 << 10]);
            let mut back = (node.try_clone()?, client.try_clone()?);
            std::thread::spawn(move || {
                io::copy(&mut back.0, &mut back.1).and(back.1.shutdown(Shutdown::Both))
            });
            while let Ok(got @ 1..) = client.read(&mut piece) {
                match sent.fetch_add(got, SeqCst) {
                    before if (before..before + got).contains(&cut) => break,
                    before if before < stall => node.write_all(&piece[..got])?,
                    _ => {}
                }
            }
            node.shutdown(Shutdown::Both)
        })
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.address)
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.load(SeqCst)
    }
}
