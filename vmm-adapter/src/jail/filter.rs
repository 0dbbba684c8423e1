//! The system calls that no VMM may make. They fail with `ENOSYS`, so that libraries fall back on older ones.
//!
//! A list of allowed calls would have to follow each version of the VMMs and their libraries. Cloud Hypervisor adds its own.

use std::collections::BTreeMap;
use std::io;

use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCondition, SeccompFilter, SeccompRule,
    sock_filter,
};

/// A child would survive the kill of its VM.
const FORKS: &[i64] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_fork,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_vfork,
];
const DENIED: &[i64] = &[
    // A seccomp filter cannot read the flags of `clone3`.
    libc::SYS_clone3,
    // An io_uring can open sockets.
    libc::SYS_io_uring_setup,
    // Other processes, and the cores of reactors.
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_pidfd_getfd,
    libc::SYS_sched_setaffinity,
    // Objects that outlive the process.
    libc::SYS_shmget,
    libc::SYS_msgget,
    libc::SYS_semget,
    libc::SYS_mq_open,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    // Large parts of the kernel that are open to every user.
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_syslog,
];
const DENIED_IOCTLS: [libc::Ioctl; 9] = [
    libc::TIOCSTI,
    // Whoever has a tap open could change these.
    libc::TUNSETPERSIST,
    libc::TUNSETOWNER,
    libc::TUNSETGROUP,
    libc::SIOCSIFHWADDR as libc::Ioctl,
    libc::TUNSETLINK,
    // FS_IOC_RESVSP, FS_IOC_RESVSP64 and FS_IOC_ZERO_RANGE are `fallocate`.
    0x4030_5828,
    0x4030_582a,
    0x4030_5839,
];
/// The calls of the x32 ABI have the same architecture, and numbers from here on.
const X32: u32 = 0x4000_0000;

#[derive(Clone)]
pub(super) struct Filter(BpfProgram);

impl Filter {
    pub(super) fn new() -> io::Result<Self> {
        Self::with_children(false)
    }

    pub(super) fn with_children(may_fork: bool) -> io::Result<Self> {
        let step = |code: u32, jf, k| sock_filter {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        // The crate has no rule for a range of calls.
        let mut program = vec![
            step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JGE, 1, X32),
            step(libc::BPF_RET, 0, libc::SECCOMP_RET_KILL_PROCESS),
        ];
        program.extend(compile(may_fork).map_err(io::Error::other)?);
        Ok(Filter(program))
    }

    /// Restricts the calling thread. This does not allocate.
    pub(super) fn enforce(&self) -> io::Result<()> {
        seccompiler::apply_filter(&self.0).map_err(|_| io::Error::last_os_error())
    }
}

fn compile(may_fork: bool) -> Result<BpfProgram, BackendError> {
    let when = |argument, test, value: u32| {
        SeccompRule::new(vec![SeccompCondition::new(
            argument,
            SeccompCmpArgLen::Dword,
            test,
            value.into(),
        )?])
    };
    let mut rules: BTreeMap<_, _> = DENIED.iter().map(|call| (*call, Vec::new())).collect();
    for call in [libc::SYS_socket, libc::SYS_socketpair] {
        rules.insert(call, vec![when(0, Ne, libc::AF_UNIX as u32)?]);
    }
    let (thread, new_user) = (libc::CLONE_THREAD as u32, libc::CLONE_NEWUSER as u32);
    let (flag, denied) = if may_fork {
        (new_user, new_user)
    } else {
        (thread, 0)
    };
    rules.insert(libc::SYS_clone, vec![when(0, MaskedEq(flag.into()), denied)?]);
    rules.extend(FORKS.iter().filter(|_| !may_fork).map(|call| (*call, Vec::new())));
    // Every other mode passes the limit on files. This one gives free pages of the guest back.
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    rules.insert(libc::SYS_fallocate, vec![when(1, Ne, punch as u32)?]);
    let ioctls = DENIED_IOCTLS.iter().map(|request| when(1, Eq, *request as u32));
    rules.insert(libc::SYS_ioctl, ioctls.collect::<Result<_, _>>()?);
    let denial = SeccompAction::Errno(libc::ENOSYS as u32);
    SeccompFilter::new(
        rules,
        SeccompAction::Allow,
        denial,
        std::env::consts::ARCH.try_into()?,
    )?
    .try_into()
}
