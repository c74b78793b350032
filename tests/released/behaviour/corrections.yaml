# Where this version differs from a release on purpose: the row of docs/reference/releases.md that says so, by the
# start of its first cell, and the setups that show it.

0.6.0:
  you watch the size of data folders:
    - share, overwritten
    - share, with an emptied report
    - as
    - as, with markers
    - mirror, with an emptied report
    - link
  a folder of models has empty files:
    - share, with markers
    - mirror, with markers
    - run, with markers
    - newest, with markers
    - newest, with markers in a mirror
    - newest, of markers only
    - newest, with after and markers
    - newest, with markers that are pointers
    - authors, with markers
    - keep, with markers
  "`exclude:` has a pattern that begins with `**/`":
    - exclude at any depth
  you need the empty files of a mirror, or rotated games:
    - games, rotated
  you delete the checkpoint that a mirror's `latest` names:
    - mirror, with a pointer to a deleted step
  a mirror has a report that is sometimes empty:
    - mirror, with an emptied report
  a `match:` such as `*.pt` fits a file in a folder:
    - deliver match inside a scored folder
  "you deliver a mirror with `link: true`":
    - link to files that are saved together

0.7.0:
  you watch the size of data folders:
    - share, overwritten
    - share, with an emptied report
    - as
    - as, with markers
    - mirror, with an emptied report
    - link
  you have raised `newest` to make up for empty files:
    - newest, with markers
    - newest, with markers in a mirror
    - newest, with after and markers
    - newest, with markers that are pointers
    - authors, with markers
    - keep, with markers
  a script expects an empty file to come last:
    - share, with markers
    - mirror, with markers
    - run, with markers
    - newest, of markers only
  you publish an empty file of `models` with `as:`:
    - as, with a marker first
  a mirror has a `latest` file and a `retention:` rule:
    - seconds, with a pointer
    - newest, with a pointer
    - newest, with a pointer that comes first
    - newest, with pointers by number and by path
  an empty report has held back the saves of a mirror:
    - mirror, with an emptied report
  a `match:` has delivered names with a score that it does not fit:
    - deliver match
    - deliver match inside a scored folder
    - deliver by the first rule
  "you deliver whole folders with `link: true`":
    - link to a folder that is saved with a file
  "you deliver a mirror's `latest` with `link: true`":
    - link, with a pointer
    - link, with a pointer that goes back
