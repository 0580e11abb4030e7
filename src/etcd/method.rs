//! The methods of etcd's API, with their paths in gRPC and in JSON.

use super::fault::Fault;

const PACKAGES: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];

macro_rules! methods {
    ($($method:ident = $number:literal, $service:literal, $json:literal;)*) => {
        /// A method that nodes answer. Its number is sent between nodes, and never changes.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub enum Method {
            $(#[doc = concat!("`", $service, ".", stringify!($method), "`")] $method = $number,)*
        }

        impl Method {
            /// The method with this number.
            #[must_use]
            pub const fn of_number(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$method),)* _ => None }
            }

            /// The method at this path of gRPC.
            #[must_use]
            pub fn at(path: &str) -> Option<Self> {
                match PACKAGES.iter().find_map(|package| path.strip_prefix(package))? {
                    $(concat!($service, "/", stringify!($method)) => Some(Self::$method),)*
                    _ => None,
                }
            }

            /// The method at this path of the JSON API, behind its version.
            #[must_use]
            pub fn at_json(path: &str) -> Option<Self> {
                match path.strip_prefix("kv/").filter(|rest| rest.starts_with("lease/")).unwrap_or(path) {
                    $($json => Some(Self::$method),)*
                    _ => None,
                }
            }

            /// The names of its service and of itself.
            #[must_use]
            pub const fn names(self) -> (&'static str, &'static str) {
                match self { $(Self::$method => ($service, stringify!($method)),)* }
            }

            /// Its name in metrics.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$method => concat!("etcd.", stringify!($method)),)* }
            }
        }
    };
}

methods! {
    Range = 1, "KV", "kv/range";
    Put = 2, "KV", "kv/put";
    DeleteRange = 3, "KV", "kv/deleterange";
    Txn = 4, "KV", "kv/txn";
    Compact = 5, "KV", "kv/compaction";
    Watch = 6, "Watch", "watch";
    LeaseGrant = 7, "Lease", "lease/grant";
    LeaseRevoke = 8, "Lease", "lease/revoke";
    LeaseKeepAlive = 9, "Lease", "lease/keepalive";
    LeaseTimeToLive = 10, "Lease", "lease/timetolive";
    LeaseLeases = 11, "Lease", "lease/leases";
    MemberList = 12, "Cluster", "cluster/member/list";
    Alarm = 13, "Maintenance", "maintenance/alarm";
    Status = 14, "Maintenance", "maintenance/status";
    Defragment = 15, "Maintenance", "maintenance/defragment";
    Hash = 16, "Maintenance", "maintenance/hash";
    HashKV = 17, "Maintenance", "maintenance/hashkv";
    AuthStatus = 18, "Auth", "auth/status";
    Authenticate = 19, "Auth", "auth/authenticate";
    RangeStream = 20, "KV", "kv/rangestream";
    AuthEnable = 21, "Auth", "auth/enable";
    UserAdd = 22, "Auth", "auth/user/add";
    UserGet = 23, "Auth", "auth/user/get";
    UserList = 24, "Auth", "auth/user/list";
    UserDelete = 25, "Auth", "auth/user/delete";
    UserChangePassword = 26, "Auth", "auth/user/changepw";
    UserGrantRole = 27, "Auth", "auth/user/grant";
    UserRevokeRole = 28, "Auth", "auth/user/revoke";
    RoleAdd = 29, "Auth", "auth/role/add";
    RoleGet = 30, "Auth", "auth/role/get";
    RoleList = 31, "Auth", "auth/role/list";
    RoleDelete = 32, "Auth", "auth/role/delete";
    RoleGrantPermission = 33, "Auth", "auth/role/grant";
    RoleRevokePermission = 34, "Auth", "auth/role/revoke";
    Lock = 35, "Lock", "lock/lock";
    Unlock = 36, "Lock", "lock/unlock";
    Campaign = 37, "Election", "election/campaign";
    Proclaim = 38, "Election", "election/proclaim";
    Leader = 39, "Election", "election/leader";
    Observe = 40, "Election", "election/observe";
    Resign = 41, "Election", "election/resign";
    Snapshot = 42, "Maintenance", "maintenance/snapshot";
}

impl Method {
    /// Whether a call has any number of requests.
    #[must_use]
    pub const fn has_many_requests(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive)
    }

    /// Whether a call has any number of replies.
    #[must_use]
    pub const fn has_many_replies(self) -> bool {
        self.has_many_requests() || matches!(self, Self::RangeStream | Self::Observe | Self::Snapshot)
    }

    /// The error for a path of gRPC or JSON that has no method here. It names Meridian's own command.
    #[must_use]
    pub fn missing(path: &str) -> Fault {
        let lower = path.to_ascii_lowercase();
        let has = |words: &[&str]| words.iter().any(|word| lower.contains(word));
        let instead = match () {
            () if has(&["memberadd", "member/add", "promote"]) => "start a node with `meridian start --join`",
            () if has(&["member"]) => "use `meridian node`",
            () if has(&["leader"]) => "use `meridian node drain`",
            () if has(&["downgrade"]) => "see `meridian cluster upgrade --help`",
            () if has(&["auth"]) => "use `meridian user`",
            () => "this port speaks version 3 of etcd's API",
        };
        Fault::unimplemented(format_args!("there is no {path} here; {instead}"))
    }
}
