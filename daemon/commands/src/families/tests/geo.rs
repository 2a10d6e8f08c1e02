//! What geospatial searches read, and the results that no Valkey can confirm.

use std::assert_matches;

use super::*;
use crate::buffer::Meter;

/// The members of `g` are 100 by 40 points that lie a tenth of a degree, or 11 km, apart.
fn grid() -> Server {
    let mut server = Server::default();
    let place = |n: usize| format!("geoadd g {} {} {n}", (n % 100) as f64 / 10.0, (n / 100) as f64 / 10.0);
    server.run(&Vec::from_iter((0..4000).map(place)));
    server
}

fn names(members: &[&'static str]) -> Reply {
    Reply::strings(members.iter().map(|member| Bytes::from(*member)))
}

#[test]
fn a_search_reads_only_its_cells_and_stays_within_the_limits() {
    let mut server = grid();
    server.limits = Limits { read_rows: 200, edited_rows: 10, ..Limits::SMALL };
    for (command, members, passes) in [
        ("geosearch g fromlonlat 5.01 2.02 byradius 10.5 km asc", &["2050", "2150", "2051"][..], 2),
        ("geosearch g frommember 2050 bybox 5 5 km", &["2050"], 3),
        ("geosearch g bypolygon 3 4.95 1.95 5.05 1.95 5 2.05", &["2050"], 2),
        ("geosearch g fromlonlat 0 0 byradius 9000 km count 1 any", &["0"], 2),
        ("geosearch g fromlonlat 50 50 byradius 100 km", &[], 1),
    ] {
        let (replies, cost) = server.run(&[command.to_owned()]);
        assert_eq!(replies, [names(members)], "{command}");
        assert!(cost.read < 100 && cost.passes == passes, "{command}: {cost:?}");
    }
    for command in ["georadius g 5 2 900 km count 1", "georadius g 5 2 20 km store d"] {
        let (replies, cost) = server.run(&[command.to_owned()]);
        assert_matches!(&replies[0], Reply::Refused(error) if error.limit == Limit::Elements, "{command}");
        assert!(cost.read < 200 && cost.written == 0, "{command}: {cost:?}");
    }
    server.limits = Limits::SMALL;
    let vertices = " 0 0 9 0 9 4".repeat(2000);
    assert_matches!(server.ask(&format!("geosearch g bypolygon 6000{vertices}")), Reply::Refused(_));
    server.meter = Meter::new(100 << 10);
    let (replies, cost) = server.run(&["georadius g 5 2 900 km".to_owned()]);
    assert!(matches!(replies[..], [Reply::Refused(_)]) && cost.read < 20, "{cost:?}");
}

#[test]
fn a_search_gives_the_same_result_if_its_reads_are_cut_short() {
    let mut server = grid();
    server.is_dry = true;
    let commands = "geoadd g 5 2 new 9 3 2051; zrem g 2150; georadiusbymember g new 40 km withdist; \
                    geosearch g frommember 2050 bybox 300 5 km count 20 any; georadius g 5 2 30 km storedist g; zrange g 0 -1";
    let commands = numbered(commands, 0..1);
    let whole = server.run(&commands).0;
    assert!(
        whole[2..].iter().all(|reply| matches!(reply, Reply::Array(_) | Reply::Integer(20..))),
        "{whole:?}"
    );
    server.answer_limit = Some(7);
    assert_eq!(server.run(&commands).0, whole);
}

#[test]
fn a_polygon_whose_centroid_is_beyond_the_grid_finds_its_members() {
    let mut server = Server::default();
    server.ask("geoadd g 0 84 a 100 84.5 b -175 84 outside 0 82 below");
    assert_eq!(server.ask("geosearch g bypolygon 4 -120 83 120 83 120 85 -120 85"), names(&["a", "b"]));
}
