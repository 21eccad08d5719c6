//! Each test runs itself again in a child process, which confines itself and then tries what it can still do.

use std::{
    env, fs,
    io::ErrorKind,
    net::{TcpListener, TcpStream, ToSocketAddrs, UdpSocket},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    thread,
};

use holdfast_signer::{
    bitcoind::BitcoindConfig,
    harden::{Allowed, ConfineError, ConfinementConfig, confine},
};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};

use crate::support::{free_port, run_again};

/// Runs `body` in a child process.
fn in_its_own_process(body: impl FnOnce(&Ground)) {
    in_a_process_behind(&["env"], body);
}

/// Likewise, with a command that starts the child.
fn in_a_process_behind(command: &[&str], body: impl FnOnce(&Ground)) {
    const FOLDER: &str = "HOLDFAST_TEST_CONFINED";
    if let Some(folder) = env::var_os(FOLDER) {
        return body(&Ground(folder.into()));
    }
    let folder = tempfile::tempdir().unwrap();
    run_again(Command::new(command[0]).args(&command[1..]).arg(env::current_exe().unwrap()).env(FOLDER, folder.path()));
}

/// A folder for test folders, each with one file.
struct Ground(PathBuf);

impl Ground {
    fn folder(&self, name: &str) -> PathBuf {
        let folder = self.0.join(name);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join("file"), name).unwrap();
        folder
    }
}

fn port_of(listener: &TcpListener) -> u16 {
    listener.local_addr().unwrap().port()
}

#[test]
fn only_what_is_allowed_is_open() {
    in_its_own_process(|ground| {
        let [data, config, other] = ["data", "config", "other"].map(|name| ground.folder(name));
        let program = data.join("program");
        fs::copy("/bin/true", &program).unwrap();
        let elsewhere = TcpListener::bind("127.0.0.1:0").unwrap();
        let (ours, foreign) = (free_port(), free_port());

        let mut allowed = Allowed::new(&ConfinementConfig::default()).unwrap();
        allowed.write.insert(data.clone());
        allowed.read_replaceable(&config.join("file"));
        allowed.bind_ports.insert(ours);
        let confined = confine(allowed).unwrap();
        // A new thread inherits all restrictions.
        thread::spawn(move || {
            files(&data, &config, &other);
            programs(&program);
            let _listener = TcpListener::bind(("127.0.0.1", ours)).unwrap();
            denied(TcpListener::bind(("127.0.0.1", foreign)));
            denied(TcpStream::connect(elsewhere.local_addr().unwrap()));

            code(true);
            confined.seal().unwrap();
            code(false);
            denied(UdpSocket::bind("127.0.0.1:0"));
            denied(TcpListener::bind(("127.0.0.1", ours)));
            denied(TcpStream::connect(elsewhere.local_addr().unwrap()));
            assert_eq!(netlink().unwrap_err(), rustix::io::Errno::NOSYS);
            // The service manager's socket.
            UnixStream::pair().unwrap();
        })
        .join()
        .unwrap();
        // `seal` also restricts the thread that was there before.
        denied(UdpSocket::bind("127.0.0.1:0"));
    });
}

fn files(data: &Path, config: &Path, other: &Path) {
    assert_eq!(fs::read_to_string(data.join("file")).unwrap(), "data");
    fs::write(data.join("new"), "1").unwrap();
    fs::rename(data.join("new"), data.join("file")).unwrap();
    fs::create_dir(data.join("folder")).unwrap();
    fs::remove_dir(data.join("folder")).unwrap();
    denied(std::os::unix::net::UnixListener::bind(data.join("socket")));
    std::os::unix::fs::symlink("/", data.join("link")).unwrap_err();

    assert_eq!(fs::read_to_string(config.join("file")).unwrap(), "config");
    denied(fs::write(config.join("file"), "changed"));
    denied(fs::write(config.join("new"), "1"));
    denied(fs::remove_file(config.join("file")));

    denied(fs::read(other.join("file")));
    denied(fs::read_dir(other));
    for path in ["/etc/passwd", "/etc/shadow", "/proc/1/environ", "/proc/kallsyms", "/dev/mem", "/root"] {
        if Path::new(path).exists() {
            denied(fs::File::open(path));
        }
    }
    denied(fs::write("/tmp/holdfast-confinement", "1"));
    // Its libraries and its own /proc entries stay readable.
    fs::read("/proc/self/status").unwrap();
    fs::read("/etc/ld.so.cache").unwrap();
}

fn programs(copied: &Path) {
    for program in [Path::new("/bin/true"), copied] {
        let refusal = Command::new(program).status().unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::Unsupported, "{}: {refusal}", program.display());
    }
    let ourselves = rustix::process::getpid();
    // This is an interface to other processes. It represents the ones that safe code cannot call.
    assert_eq!(
        rustix::process::pidfd_open(ourselves, rustix::process::PidfdFlags::empty()).unwrap_err(),
        rustix::io::Errno::NOSYS
    );
    assert_eq!(thread::spawn(|| 7).join().unwrap(), 7);
}

/// Whether memory that was written can become code.
fn code(may: bool) {
    let memory = memmap2::MmapMut::map_anon(4096).unwrap();
    assert_eq!(memory.make_exec().is_ok(), may);
}

fn netlink() -> rustix::io::Result<rustix::fd::OwnedFd> {
    use rustix::net::{AddressFamily, SocketType, netlink, socket};
    socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::KOBJECT_UEVENT))
}

#[track_caller]
fn denied<T>(result: std::io::Result<T>) {
    match result {
        Ok(_) => panic!("that was not denied"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}"),
    }
}

#[test]
fn a_vendors_library_gets_what_the_configuration_names() {
    in_its_own_process(|ground| {
        let [readable, writable, other] = ["readable", "writable", "other"].map(|name| ground.folder(name));
        let hsm = TcpListener::bind("127.0.0.1:0").unwrap();
        let elsewhere = TcpListener::bind("127.0.0.1:0").unwrap();
        let config = ConfinementConfig {
            read_paths: vec![readable.clone()],
            write_paths: vec![writable.clone()],
            connect_ports: vec![port_of(&hsm)],
            allow_exec: true,
            allow_netlink: true,
            ..ConfinementConfig::default()
        };
        confine(Allowed::new(&config).unwrap()).unwrap().seal().unwrap();
        fs::read(readable.join("file")).unwrap();
        denied(fs::write(readable.join("file"), "1"));
        fs::write(writable.join("file"), "1").unwrap();
        denied(fs::read(other.join("file")));
        TcpStream::connect(hsm.local_addr().unwrap()).unwrap();
        denied(TcpStream::connect(elsewhere.local_addr().unwrap()));
        UdpSocket::bind("127.0.0.1:0").unwrap();
        netlink().unwrap();
        fs::read("/etc/hosts").unwrap();
        assert!(Command::new("/bin/true").status().unwrap().success());
        // Programs inherit the signer's confinement.
        let outside = Command::new("/bin/cat").arg(other.join("file")).output().unwrap();
        assert!(!outside.status.success(), "{}", String::from_utf8_lossy(&outside.stdout));
    });
}

#[test]
fn a_bitcoind_with_an_address_opens_one_tcp_port_and_no_udp() {
    in_its_own_process(|ground| {
        let [bitcoind, elsewhere] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let (url, login_file) = (bitcoind.local_addr().unwrap().to_string(), ground.folder("login").join("file"));
        let mut allowed = Allowed::new(&ConfinementConfig::default()).unwrap();
        BitcoindConfig { url: url.parse().unwrap(), login_file: login_file.clone(), ca_file: None }.allow(&mut allowed);
        confine(allowed).unwrap().seal().unwrap();
        TcpStream::connect(url).unwrap();
        fs::read(login_file).unwrap();
        denied(TcpStream::connect(elsewhere.local_addr().unwrap()));
        denied(UdpSocket::bind("127.0.0.1:0"));
        code(false);
    });
}

#[test]
fn names_resolve_after_the_hosts_file_was_replaced() {
    let own_etc = [
        "unshare",
        "--mount",
        "--user",
        "--map-root-user",
        "sh",
        "-c",
        "mount -t tmpfs tmpfs /etc && exec \"$@\"",
        "sh",
    ];
    in_a_process_behind(&own_etc, |_| {
        fs::write("/etc/nsswitch.conf", "hosts: files\n").unwrap();
        fs::write("/etc/hosts", "127.0.0.2 guard.example\n").unwrap();
        // Landlock does not confine a thread that exists already.
        let (go, told) = mpsc::channel();
        let administrator = thread::spawn(move || {
            told.recv().unwrap();
            fs::write("/etc/hosts.new", "127.0.0.3 guard.example\n").unwrap();
            fs::rename("/etc/hosts.new", "/etc/hosts").unwrap();
        });
        let mut allowed = Allowed::new(&ConfinementConfig::default()).unwrap();
        allowed.connect(5432);
        confine(allowed).unwrap().seal().unwrap();
        let address = || "guard.example:5432".to_socket_addrs().unwrap().next().unwrap().ip().to_string();
        assert_eq!(address(), "127.0.0.2");
        go.send(()).unwrap();
        administrator.join().unwrap();
        assert_eq!(address(), "127.0.0.3");
    });
}

#[test]
fn a_missing_path_is_named() {
    let missing = PathBuf::from("/nowhere/at/all");
    let config = ConfinementConfig { read_paths: vec![missing.clone()], ..ConfinementConfig::default() };
    assert_eq!(Allowed::new(&config).unwrap_err(), ConfineError::Absent(missing));
}

/// Simulates a kernel without Landlock, with a filter that returns the same error.
#[test]
fn a_kernel_without_landlock_is_refused_unless_that_is_tolerated() {
    in_its_own_process(|ground| {
        let without = [(libc::SYS_landlock_create_ruleset, vec![])].into_iter().collect();
        let action = SeccompAction::Errno(libc::EOPNOTSUPP as u32);
        let arch = env::consts::ARCH.try_into().unwrap();
        let filter = SeccompFilter::new(without, SeccompAction::Allow, action, arch).unwrap();
        apply_filter(&BpfProgram::try_from(filter).unwrap()).unwrap();

        let refusal =
            confine(Allowed::new(&ConfinementConfig::default()).unwrap()).err().expect("a refusal").to_string();
        assert!(refusal.contains("Linux 6.7") && refusal.contains("require = false"), "{refusal}");

        let tolerant = ConfinementConfig { require: false, ..ConfinementConfig::default() };
        confine(Allowed::new(&tolerant).unwrap()).unwrap().seal().unwrap();
        fs::read(ground.folder("other").join("file")).unwrap();
        // The restrictions that the kernel supports still apply.
        denied(UdpSocket::bind("127.0.0.1:0"));
    });
}
