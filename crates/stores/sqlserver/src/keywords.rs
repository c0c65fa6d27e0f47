//! Decides which keywords of other drivers are ignored, and which are refused.
//!
//! Invariant: a keyword that would make TLS stricter or choose another server is never ignored.

use postrider_core::{Error, Result};
use postrider_settings::{parse_switch, suggest};
use postrider_transport::connection_string::{Pairs, url_error};

use crate::connection_string::{fold_keyword, is_password};

const KNOWN: &str = "Server, Database, User ID, Password, Encrypt, TrustServerCertificate, \
    HostNameInCertificate, Connect Timeout, Command Timeout, Application Name, Workstation ID, \
    Packet Size";

/// The keywords that have no effect here, separated by spaces, in the form that `fold_keyword`
/// returns.
const WITHOUT_EFFECT: [&str; 5] = [
    // ADO.NET
    "asynchronousprocessing columnencryptionsetting connectionlifetime connectionreset \
     connectretrycount connectretryinterval currentlanguage enlist ipaddresspreference language \
     loadbalancetimeout maxpoolsize minpoolsize multipleactiveresultsets multisubnetfailover \
     persistsecurityinfo poolblockingperiod pooling replication transactionbinding \
     transparentnetworkipresolution typesystemversion",
    // ODBC and SQLAlchemy
    "ansi ansinpw autocommit autotranslate charset clientcharset columnencryption description \
     driver keepalive keepaliveinterval longasmax marsconnection quotedid regional tdsversion \
     usefmtonly",
    // JDBC
    "cancelquerytimeout delayloadinglobs disablestatementpooling lastupdatecount locktimeout \
     enableprepareonfirstpreparedstatementcall maxresultbuffer preparemethod querytimeout \
     responsebuffering selectmethod sendstringparametersasunicode sendtimeasdatetime \
     serverpreparedstatementdiscardthreshold sockettimeout statementpoolingcachesize \
     usebulkcopyforbatchinsert xopenstates",
    // Prisma
    "connectionlimit isolationlevel maxconnectionlifetime maxidleconnectionlifetime pooltimeout \
     schema",
    // go-mssqldb
    "dialtimeout disableretry guidconversion log timezone vectortypesupport",
];

/// Returns whether the keyword of `pairs[at]` may be a piece of a secret. An unquoted password that
/// contains `;` or `&` is split into several pairs. These follow the password's keyword, or precede
/// the `@` that ends a URL's login. A single pair may be a whole secret that contains `=`.
pub(crate) fn may_be_secret(pairs: &Pairs, at: usize) -> bool {
    let (before, rest) = pairs.split_at(at);
    pairs.len() == 1
        || before.iter().any(|(key, _)| is_password(key))
        || rest
            .iter()
            .any(|(key, value)| key.contains('@') || (value.contains('@') && !is_password(key)))
}

/// Checks that a keyword can be ignored. The error names an unknown keyword only if `can_show`.
pub(crate) fn check_ignorable(keyword: &str, value: &str, can_show: bool) -> Result<()> {
    let key = fold_keyword(keyword);
    if WITHOUT_EFFECT.iter().flat_map(|words| words.split(' ')).any(|word| word == key) {
        return Ok(());
    }
    let (problem, remedy) = match (key.as_str(), fold_keyword(value).as_str()) {
        ("integratedsecurity" | "trustedconnection", _) if parse_switch(value) == Some(false) => {
            return Ok(());
        }
        ("applicationintent", "readwrite")
        | ("protocol", "tcp")
        | ("tlsmin", "1.0" | "1.1" | "1.2")
        | ("sslprotocol", "tls" | "tlsv1" | "tlsv1.1" | "tlsv1.2") => return Ok(()),
        ("integratedsecurity" | "trustedconnection" | "authenticator", _) => (
            "(Windows or Kerberos) is not supported",
            "set User ID and Password for a SQL login, or set auth = \"entra\"",
        ),
        ("applicationintent", _) => {
            ("asks for a read-only replica, but Postrider must write", "remove it")
        }
        ("failoverpartner", _) => {
            ("(database mirroring) is not supported", "connect to an availability group listener")
        }
        ("truststore" | "truststorepassword" | "truststoretype", _) => (
            "is for a key store of Java",
            "remove it, export the certificates as PEM, and set ca_file",
        ),
        ("tlsmin" | "sslprotocol", _) => {
            ("can't be enforced, because Postrider also accepts TLS 1.2", "remove it")
        }
        ("protocol", _) => ("must be tcp", ""),
        ("dsn" | "filedsn", _) => {
            ("names a data source of ODBC", "write its Server and Database here")
        }
        _ => return Err(refuse_unknown(keyword, can_show)),
    };
    Err(url_error(format!("{keyword} {problem}")).with_remedy(remedy))
}

fn refuse_unknown(keyword: &str, can_show: bool) -> Error {
    let is_word = keyword.chars().all(|c| c.is_ascii_alphanumeric() || " _-".contains(c));
    let which: &str = if can_show && is_word {
        &format!("{keyword:?}")
    } else {
        "that may be part of a password (quote the password, or use the setting `password`)"
    };
    let hint = suggest(keyword, KNOWN.split(", "));
    url_error(format!("the connection string has an unknown keyword {which}"))
        .with_remedy(format!("remove it, or use one of {KNOWN}{hint}"))
}
