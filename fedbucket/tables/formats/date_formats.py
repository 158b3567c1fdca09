"""The display formats by which SPSS, Stata and SAS mark a column's numbers as dates."""

import re
from typing import Literal

Unit = Literal["day", "moment", "week", "month", "quarter", "half-year"]
"""What a column's numbers count since its program's epoch. A moment is counted in seconds or milliseconds."""

_SAS_DAYS = (
    "DATE|DAY|DOWNAME|JULDAY|JULIAN|MONNAME|MONTH|MONYY|QTRR?|WEEKDAT[EX]|WEEKDAY|WEEK[UVW]|WORDDAT[EX]|YEAR|YYMON"
    "|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?|([BE]|IS)8601DA|NLDATE[A-Z]*|EURDF(DD|DE|DN|DWN|MN|MY|WDX|WKX)"
    "|MINGUO|NENGO"
)
_SAS_MOMENTS = "DATETIME|DATEAMPM|MDYAMPM|DT(MONYY|WKDATX|YEAR|YYQC)|([BE]|IS)8601D[NTXZ]|NLDATM[A-Z]*|EURDFDT"
_WIDTH = r"\d*(\.\d*)?"
_SAS: dict[str, Unit] = {f"(?i:{_SAS_DAYS}){_WIDTH}": "day", f"(?i:{_SAS_MOMENTS}){_WIDTH}": "moment"}
_UNITS: dict[str, dict[str, Unit]] = {  # by the file format's name in pyreadstat
    "dta": {
        "%-?t?d.*": "day",
        "%-?t[cC].*": "moment",
        "%-?tw.*": "week",
        "%-?tm.*": "month",
        "%-?tq.*": "quarter",
        "%-?th.*": "half-year",
    },
    "sav": {f"([AEJS]?DATE|MOYR|QYR|WKYR){_WIDTH}": "day", f"(DATETIME|YMDHMS){_WIDTH}": "moment"},
    "sas7bdat": _SAS,
    "xport": _SAS,
}


def find_date_unit(kind: str, display_format: str | None) -> Unit | None:
    """Return the unit of a column with this display format; None if it does not hold dates."""
    for pattern, unit in _UNITS[kind].items():
        if re.fullmatch(pattern, display_format or ""):
            return unit
    return None
