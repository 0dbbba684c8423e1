//! `unibody vm ssh`, `vm vnc` and `vm connect`: reach a guest by way of any node.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use serde_json::{Value, json};
use unibody_client::{Client, segment};
use unibody_vmm_adapter::{RuntimeRoot, USER};

use crate::flags::node::NodeArgs;
use crate::output::Out;

/// The usual ports of VNC displays.
const VNC_PORTS: std::ops::Range<u16> = 5900..6000;
/// Most viewers of one `vm vnc`.
const VIEWERS_MAX: usize = 16;

#[derive(Args)]
pub(crate) struct SshArgs {
    /// Name of the VM.
    name: String,
    /// The user in the guest [default: the one in the VM's definition].
    #[arg(long, short = 'l')]
    user: Option<String>,
    /// The port of the guest's ssh server.
    #[arg(long, default_value_t = 22, value_parser = value_parser!(u16).range(1..))]
    port: u16,
    /// Options for ssh, then a command for the guest.
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

#[derive(Args)]
pub(crate) struct VncArgs {
    /// Name of the VM.
    name: String,
    /// The port on 127.0.0.1; 0 for any [default: the first free one from 5900].
    #[arg(long)]
    port: Option<u16>,
}

#[derive(Args)]
pub(crate) struct ConnectArgs {
    /// Name of the VM.
    name: String,
    /// The guest's TCP port.
    #[arg(value_parser = value_parser!(u16).range(1..))]
    port: u16,
}

/// Replaces this process by ssh.
pub(crate) fn ssh(client: &Client, node: &NodeArgs, args: &SshArgs) -> Result<()> {
    let vm = client.vm(&args.name)?;
    let nics = &vm.summary.nics;
    // Nodes have no address in a bridged network, so they relay only into NAT networks.
    let direct = nics.iter().find_map(|nic| nic.ip.first()?.parse().ok());
    let direct = direct.filter(|_| nics.iter().all(|nic| nic.address.is_none()));
    let mut ssh = ssh_command(args, &vm.definition["spec"]["cloud_init"], direct)?;
    node.hand_to(&mut ssh)?;
    Err(ssh.exec()).context("ssh can not be started (Debian: openssh-client)")
}

fn ssh_command(args: &SshArgs, cloud_init: &Value, direct: Option<IpAddr>) -> Result<Command> {
    let SshArgs { name, port, .. } = args;
    // A shell gets the name.
    ensure!(
        segment(name) == *name && !name.starts_with('-'),
        "{name:?} is not the name of a VM"
    );
    // A VM that is created again under the same name has another instance, and other host keys.
    let host = match cloud_init["instance"].as_str() {
        Some(instance) => format!("{name}.{}.unibody", segment(instance).replace('%', "_")),
        None => format!("{name}.unibody"),
    };
    let mut ssh = Command::new("ssh");
    // In a variable, the path needs no quoting for ssh and for the user's shell.
    ssh.env("UNIBODY_PROGRAM", std::env::current_exe()?);
    match direct {
        Some(address) => ssh.args([format!("-oHostName={address}"), format!("-oPort={port}")]),
        None => ssh.arg(format!(
            "-oProxyCommand=\"$UNIBODY_PROGRAM\" vm connect {name} {port}"
        )),
    };
    ssh.arg(format!("-oHostKeyAlias={host}"));
    let defined = cloud_init
        .is_object()
        .then(|| cloud_init["user"].as_str().unwrap_or(USER));
    if let Some(user) = args.user.as_deref().or(defined) {
        ssh.args(["-l", user]);
    }
    ssh.arg(host).args(&args.arguments);
    Ok(ssh)
}

/// Connects the standard input and output to a port of a guest, until the guest closes.
pub(crate) fn connect(client: &Client, ConnectArgs { name, port }: &ConnectArgs) -> Result<()> {
    let stream = super::stream(client, name, &format!("port/{port}"))?;
    let guest = stream.socket.try_clone()?;
    std::thread::Builder::new().spawn(move || {
        // The other direction reports a broken connection.
        copy(io::stdin(), &guest).ok();
        guest.shutdown(Shutdown::Write).ok();
    })?;
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    match copy(&stream.socket, output).err().or_else(|| stream.failure()) {
        None => Ok(()),
        // The reader of the output has ended, or the guest has closed before it read everything.
        Some(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Some(error) => anyhow::bail!(
            "the connection to port {port} of VM {name} was lost: {}",
            error.kind()
        ),
    }
}

/// Like `io::copy`, but without splice(2), which locks a pipe while it waits for a socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut bytes = vec![0; 64 << 10];
    loop {
        match from.read(&mut bytes) {
            Ok(0) => return Ok(()),
            Ok(got) => to.write_all(&bytes[..got])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// `vm vnc` for a VM of a cluster.
pub(crate) fn vnc(client: &Client, args: &VncArgs, out: Out) -> Result<()> {
    serve_screen(args, out, |name| Ok(super::stream(client, name, "vnc")?.socket))
}

/// `vm vnc` for a VM of this machine that no cluster has.
pub(crate) fn vnc_here(root: &RuntimeRoot, args: &VncArgs, out: Out) -> Result<()> {
    serve_screen(args, out, |name| {
        UnixStream::connect(root.vnc_socket(name)).with_context(|| {
            format!(
                "the screen of VM {name} can not be reached: it needs `display = true`, and a VMM with a display"
            )
        })
    })
}

/// Serves the screen of a VM at a local port until the process is ended. `open` connects to the screen of the named VM.
fn serve_screen(args: &VncArgs, out: Out, open: impl Fn(&str) -> Result<UnixStream>) -> Result<()> {
    let name = &args.name;
    // A VM without a screen is an error now, not when a viewer connects.
    open(name)?;
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    let listener = match args.port {
        Some(port) => {
            bind(port).with_context(|| format!("port {port} can not be used: choose another with --port"))?
        }
        None => VNC_PORTS
            .chain([0])
            .find_map(|port| bind(port).ok())
            .context("no port of 127.0.0.1 can be used")?,
    };
    let address = listener.local_addr()?;
    match out.json {
        true => println!("{}", json!({ "vm": name, "address": address })),
        false => println!("{address}"),
    }
    eprintln!("unibody: connect a VNC viewer to this address, until you press Ctrl-C");
    let mut viewers: Vec<std::thread::JoinHandle<_>> = Vec::new();
    loop {
        let (viewer, from) = listener.accept()?;
        if !super::peer::is_own(from, address) {
            eprintln!("unibody: a viewer was refused, because another user of this machine has started it");
            continue;
        }
        viewers.retain(|thread| !thread.is_finished());
        if viewers.len() >= VIEWERS_MAX {
            eprintln!("unibody: a viewer was refused, because {VIEWERS_MAX} are connected");
            continue;
        }
        match open(name) {
            Ok(screen) => viewers.push(std::thread::Builder::new().spawn(move || show(&viewer, &screen))?),
            Err(error) => eprintln!("unibody: {error:#}"),
        }
    }
}

/// Copies between a viewer and a screen until one of them closes. Errors only mean that one has.
fn show(viewer: &TcpStream, screen: &UnixStream) {
    viewer.set_nodelay(true).ok();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            copy(viewer, screen).ok();
            screen.shutdown(Shutdown::Write).ok();
        });
        copy(screen, viewer).ok();
        viewer.shutdown(Shutdown::Both).ok();
    });
}
