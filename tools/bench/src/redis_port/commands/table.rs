//! A call of each command, and the data that it runs on.

/// The keys that the rows use, which a script declares.
pub(super) const KEYS: &str = "h l s s2 pool few z zfew lex geo x y p visitors v log zeros short n new";

/// Each line is a [template](crate::client::Encoder), in which `#` is the middle element and `$$` the number of elements.
///
/// A row that deletes something adds it again, so that it can be repeated. The faster system repeats a row more often, so
/// one that leaves its key changed has that key to itself.
const ROWS: &str = "\
    SET new 1; DEL new
    SET new 1; UNLINK new
    EXISTS h v
    TOUCH h v
    TYPE h
    MEMORY USAGE h
    OBJECT ENCODING z
    COPY h new REPLACE; DEL new
    COPY v new REPLACE; DEL new
    RENAME v new; RENAMENX new v
    RENAME h new; RENAMENX new h
    MOVE v 1; SELECT 1; MOVE v 0; SELECT 0
    EXPIRE v 9000; PERSIST v
    PEXPIRE h 9000000; PERSIST h
    EXPIREAT short 9000000000
    PEXPIREAT short 9000000000000
    TTL v
    PTTL v
    EXPIRETIME v
    PEXPIRETIME v
    GET v
    GETEX v
    SET short <value>
    SETEX short 9000 <value>
    PSETEX short 9000000 <value>
    SETNX v 1
    GETSET short <value>
    SET new 1; GETDEL new
    SET new 1; DELIFEQ new 1
    MGET n short
    MSET n 1 short <value>
    MSETNX v 1 short 1
    MSETEX 2 n 1 short <value> EX 9000
    INCR n
    INCRBY n 2
    INCRBYFLOAT n 2
    DECR n
    DECRBY n 2
    APPEND log 1
    SETRANGE v # 1
    GETRANGE v 1 #
    SUBSTR v 1 #
    STRLEN v
    LCS short short IDX
    SETBIT v # 1; SETBIT v # 0
    GETBIT v #
    BITFIELD v INCRBY u8 # 1
    BITFIELD_RO v GET u8 #
    BITCOUNT v
    BITPOS v 1
    BITPOS zeros 1
    BITOP AND new v zeros; DEL new
    PFADD visitors <unique>
    PFCOUNT p
    PFMERGE new p; DEL new
    HDEL h #; HSET h # <value>
    HGETDEL h FIELDS 1 #; HSETNX h # <value>
    HEXPIRE h 9000 FIELDS 1 #; HPERSIST h FIELDS 1 #
    HPEXPIRE h 9000000 FIELDS 1 #; HGETEX h PERSIST FIELDS 1 #
    HEXPIREAT h 9000000000 FIELDS 1 #; HSET h # <value>
    HPEXPIREAT h 9000000000000 FIELDS 1 #; HSET h # <value>
    HSETEX h EX 9000 FIELDS 1 # <value>; HSET h # <value>
    HTTL h FIELDS 1 #
    HPTTL h FIELDS 1 #
    HEXPIRETIME h FIELDS 1 #
    HPEXPIRETIME h FIELDS 1 #
    HEXISTS h #
    HGET h #
    HGETALL h
    HINCRBY h count 1
    HINCRBYFLOAT h count 1
    HKEYS h
    HVALS h
    HLEN h
    HMGET h 1 #
    HMSET h 1 <value> # <value>
    HRANDFIELD h 5 WITHVALUES
    HSCAN h 0
    HSTRLEN h #
    LPUSH l 1; LPOP l
    RPUSH l 1; RPOP l
    LPUSHX l 1; BLPOP l 0
    RPUSHX l 1; BRPOP l 0
    LPUSH l 1; LMPOP 1 l LEFT
    LPUSH l 1; BLMPOP 0 1 l LEFT
    LMOVE l l LEFT RIGHT; RPOPLPUSH l l
    BLMOVE l l LEFT RIGHT 0; BRPOPLPUSH l l 0
    LLEN l
    LINDEX l #
    LSET l # #
    LRANGE l 0 -1
    LPUSH l 1; LTRIM l 1 -1
    LINSERT l AFTER # extra; LREM l 1 extra
    LPOS l #
    SORT l DESC LIMIT 0 3
    SORT_RO s BY NOSORT LIMIT 0 3
    SADD s extra; SREM s extra
    SCARD s
    SISMEMBER s #
    SMISMEMBER s 1 #
    SMEMBERS s
    SMOVE s few #; SMOVE few s #
    SADD pool <unique>; SPOP pool
    SRANDMEMBER s 5
    SSCAN s 0
    SINTER s few
    SINTERCARD 2 s s2
    SINTERSTORE new s s2; DEL new
    SDIFF s few
    SDIFFSTORE new s few; DEL new
    SUNION s few
    SUNIONSTORE new s few; DEL new
    ZREM z #; ZADD z # #
    ZINCRBY z 1 #; ZINCRBY z -1 #
    ZCARD z
    ZSCORE z #
    ZMSCORE z 1 #
    ZRANK z #
    ZREVRANK z #
    ZCOUNT z 1 #
    ZLEXCOUNT lex [1 [#
    ZADD z -1 extra; ZPOPMIN z
    ZADD z $$ extra; ZPOPMAX z
    ZADD z -1 extra; BZPOPMIN z 0
    ZADD z $$ extra; BZPOPMAX z 0
    ZADD z -1 extra; ZMPOP 1 z MIN
    ZADD z -1 extra; BZMPOP 0 1 z MIN
    ZRANDMEMBER z 5
    ZSCAN z 0
    ZRANGE z 0 -1 WITHSCORES
    ZREVRANGE z 0 9
    ZRANGEBYSCORE z # +inf LIMIT 0 3
    ZREVRANGEBYSCORE z # 0 LIMIT 0 3
    ZRANGEBYLEX lex [# + LIMIT 0 3
    ZREVRANGEBYLEX lex [# - LIMIT 0 3
    ZRANGESTORE new z 0 #; DEL new
    ZADD z -1 extra; ZREMRANGEBYRANK z 0 0
    ZADD z -1 extra; ZREMRANGEBYSCORE z -1 -1
    ZADD lex 0 extra; ZREMRANGEBYLEX lex [extra [extra
    ZINTER 2 z zfew
    ZINTERCARD 2 z lex
    ZINTERSTORE new 2 z lex; DEL new
    ZDIFF 2 z zfew
    ZDIFFSTORE new 2 z zfew; DEL new
    ZUNION 2 z zfew
    ZUNIONSTORE new 2 z zfew; DEL new
    GEOADD geo 50 <random:1..50> extra
    GEOPOS geo #
    GEOHASH geo #
    GEODIST geo 1 #
    GEORADIUS geo 0 0 5 km
    GEORADIUS_RO geo 0 0 5 km
    GEORADIUSBYMEMBER geo # 5 km
    GEORADIUSBYMEMBER_RO geo # 5 km
    GEOSEARCH geo FROMMEMBER # BYBOX 9 9 km ASC COUNT 5
    GEOSEARCHSTORE new geo FROMMEMBER # BYRADIUS 5 km; DEL new
    XADD y MAXLEN $$ * f <value>
    XADD y * f <value>; XTRIM y MAXLEN $$
    XADD y MAXLEN $$ * f <value>; XREADGROUP GROUP g a COUNT 1 NOACK STREAMS y >
    XADD new 1-1 f <value>; XDEL new 1-1; XSETID new 2-1; DEL new
    XLEN x
    XRANGE x - +
    XREVRANGE x + - COUNT 3
    XREAD COUNT 3 STREAMS x 1-#
    XACK x g 1-#; XCLAIM x g a 0 1-# FORCE JUSTID
    XAUTOCLAIM x g a 0 1-# COUNT 3
    XPENDING x g
    XINFO STREAM x
    XINFO GROUPS x
    XGROUP CREATE x extra 0; XGROUP DESTROY x extra
    PUBLISH channel <value>
    SPUBLISH channel <value>
    PUBSUB NUMSUB channel
    EVAL return(1) 0
    EVAL_RO return(1) 0
    FCALL one 0
    FCALL_RO one 0
    SCRIPT LOAD return(1)
    WATCH n; UNWATCH
    DBSIZE
    KEYS key:1*
    RANDOMKEY
    SCAN 0 COUNT 100
    SELECT 1; SET new 1; FLUSHDB; SELECT 0
    PING
    ECHO <value>
    TIME
    INFO
    WAIT 0 0";

pub(super) fn rows() -> impl Iterator<Item = &'static str> {
    ROWS.lines().map(str::trim)
}

/// The templates that give each collection `len` elements, and each long string 100 bytes for each.
pub(super) fn data(len: usize) -> impl Iterator<Item = String> {
    let elements = (0..len).map(move |at| {
        let shifted = at + len / 2;
        let longitude = at as f64 / 100.0;
        let id = at + 1;
        format!(
            "HSET h {at} <value>; RPUSH l {at}; SADD s {at}; SADD s2 {shifted}; ZADD z {at} {at}; ZADD lex 0 {at}; \
             GEOADD geo {longitude} 0 {at}; XADD x 1-{id} f <value>; XADD y 1-{id} f <value>; PFADD p {at}; \
             SET key:{at} <value>; SADD pool {at}; PFADD visitors {at}; APPEND log <value>"
        )
    });
    let rest = format!(
        "SET v <noise:{}>; SETBIT zeros {} 1; SET short <value>; SADD few 1 2 3; ZADD zfew 1 1 2 2 3 3; \
         XGROUP CREATE y g $; XGROUP CREATE x g 0; XREADGROUP GROUP g a STREAMS x >",
        100 * len,
        800 * len
    );
    elements.chain([rest])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These administer a server or a connection, or have no counterpart in Valkey. The rows run in MULTI and EVALSHA.
    const UNTIMED: &str = "\
        acl asking auth client cluster command commandlog config discard evalsha evalsha_ro exec flushall function \
        haystack.changes haystack.resolve haystack.token hello lastsave latency module monitor multi pfdebug \
        pfselftest psubscribe punsubscribe quit readonly readwrite reset role slowlog ssubscribe subscribe \
        sunsubscribe unsubscribe waitaof";

    #[test]
    fn every_command_has_a_row_or_a_reason_for_none() {
        let commands = rows().flat_map(|row| row.split("; "));
        let mut names = Vec::from_iter(commands.filter_map(|it| it.split(' ').next()).map(str::to_lowercase));
        names.sort();
        names.dedup();
        names.extend(UNTIMED.split(' ').map(str::to_owned));
        names.sort();
        assert_eq!(names, Vec::from_iter(haystack_resp::command_names()));
    }
}
