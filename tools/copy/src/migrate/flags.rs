//! The flags that name the other side of an import or export.

use std::ffi::OsString;
use std::path::PathBuf;

use structopt::StructOpt;

/// How to reach Redis. The flags are those of `valkey-cli`.
#[derive(Clone, Debug, StructOpt)]
pub struct Redis {
    #[structopt(
        value_name = "URL",
        required_unless_one = &["uri", "host", "port", "socket"],
        help = "redis://[[USER:]PASSWORD@]HOST[:PORT][/DB], rediss:// for TLS, unix:///PATH[?db=DB], or HOST:PORT; \
                without DB, all databases are copied"
    )]
    pub(super) url: Option<String>,
    #[structopt(short, long, hidden = true, conflicts_with = "url")]
    pub(super) uri: Option<String>,
    /// Redis's host, instead of a URL; also -h HOST [default: 127.0.0.1]
    #[structopt(long, value_name = "HOST", conflicts_with_all = &["url", "uri"])]
    pub(super) host: Option<String>,
    /// Redis's port, instead of a URL [default: 6379]
    #[structopt(short, long, value_name = "PORT", conflicts_with_all = &["url", "uri"])]
    pub(super) port: Option<u16>,
    /// Redis's Unix socket
    #[structopt(short, long, value_name = "PATH", parse(from_os_str))]
    pub(super) socket: Option<PathBuf>,
    /// Redis's database [default: the URL's, or all]
    #[structopt(short, value_name = "DB")]
    pub(super) number: Option<u32>,
    // A Redis Cluster is detected without this flag.
    #[structopt(short = "c", hidden = true)]
    _cluster_mode: bool,
    /// Redis user
    #[structopt(long, value_name = "USER")]
    pub(super) user: Option<String>,
    /// File whose first line is the password
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(super) password_file: Option<PathBuf>,
    /// Ask for the password, or read it from standard input
    #[structopt(long)]
    pub(super) askpass: bool,
    /// The password, which other users of this host can then see
    #[structopt(short = "a", long, value_name = "PASSWORD", allow_hyphen_values = true, parse(from_os_str))]
    pub(super) pass: Option<OsString>,
    /// Use TLS; the next six options imply it
    #[structopt(long)]
    pub(super) tls: bool,
    /// Trust the certificates in this PEM file [default: the system's, or $SSL_CERT_FILE]
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(super) cacert: Option<PathBuf>,
    /// Like --cacert, for all files in a directory
    #[structopt(long, value_name = "DIR", parse(from_os_str))]
    pub(super) cacertdir: Option<PathBuf>,
    /// Client certificate, as PEM
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(super) cert: Option<PathBuf>,
    /// Private key of --cert, as PEM [default: in the same file]
    #[structopt(long, value_name = "FILE", parse(from_os_str))]
    pub(super) key: Option<PathBuf>,
    /// Server name to send, and to expect in the certificate [default: the host]
    #[structopt(long, value_name = "HOST")]
    pub(super) sni: Option<String>,
    /// Do not verify the server's certificate
    #[structopt(long)]
    pub(super) insecure: bool,
}
