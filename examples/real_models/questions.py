"""Questions with known answers: the opposites of 120 words."""

_PAIRS = """
    above/below  absent/present  alive/dead  always/never  asleep/awake  back/front  bad/good  before/after  best/worst
    big/small  black/white  bottom/top  boy/girl  buy/sell  cheap/expensive  clean/dirty  day/night  deep/shallow
    early/late  east/west  empty/full  false/true  far/near  fast/slow  first/last  friend/enemy  give/take  happy/sad
    hard/soft  high/low  husband/wife  in/out  inside/outside  king/queen  left/right  less/more  light/dark  long/short
    lose/win  loud/quiet  love/hate  male/female  man/woman  narrow/wide  negative/positive  no/yes  north/south  off/on
    old/young  open/closed  over/under  peace/war  poor/rich  private/public  pull/push  rough/smooth  strong/weak
    success/failure  summer/winter  thick/thin
"""

OPPOSITES = {}
for pair in _PAIRS.split():
    word, opposite = pair.split("/")
    OPPOSITES |= {word: opposite, opposite: word}
