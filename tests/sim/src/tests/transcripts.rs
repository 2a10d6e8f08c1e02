//! Compares the protocols' messages with the recordings in `transcripts/`.

use std::path::Path;

use crate::play_transcript;

#[test]
fn replayed_transcripts_match_the_recorded_ones() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("transcripts");
    let mut count = 0;
    for entry in std::fs::read_dir(kept).expect("there are transcripts") {
        let path = entry.expect("the directory can be read").path();
        let text = std::fs::read_to_string(&path).expect("a transcript is text");
        let played = play_transcript(&text).unwrap_or_else(|problem| panic!("{}: {problem}", path.display()));
        let differs = text.lines().zip(played.lines()).position(|(kept, now)| kept != now);
        assert!(
            text == played,
            "{} differs from line {:?} on; if intended, regenerate it with haystack-sim --transcript FILE",
            path.display(),
            differs.map(|at| at + 1)
        );
        count += 1;
    }
    assert!(count >= 5, "only {count} transcripts");
}
