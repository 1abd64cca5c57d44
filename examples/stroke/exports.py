"""Save the eight largest countries of the International Stroke Trial, each in its own way.

    python examples/stroke/exports.py IST.csv exports

Site N gets its table in exports/siteN/, and its mapping as exports/siteN.toml. Each table is
written by applying its mapping backwards. docs/study.md analyses them.
"""

import argparse
import tomllib
from pathlib import Path
from typing import Any

import pandas as pd
import pyreadstat

# By the trial's code for the country: the name of the file, and its mapping.
SITES = {
    "UK": ("britain.csv", ""),
    "ITAL": (
        "italy.csv",
        """separator = ";"
decimal = ","
date_format = "%d/%m/%Y"
encoding = "cp1252"

[columns]
age = "Età"
sex = { column = "Sesso", codes = { F = "female", M = "male" } }
pressure = { column = "Sistolica (cmHg)", factor = 10 }
died = { column = "Stato", codes = { vivo = "no", deceduto = "yes" } }
""",
    ),
    "SWIT": (
        "switzerland.xlsx",
        """sheet = "Patienten"
header_line = 3

[columns]
age = "Alter"
sex = { column = "Geschlecht", codes = { w = "female", m = "male" } }
aspirin = { column = "ASS", codes = { nein = "no", ja = "yes" } }
""",
    ),
    "POLA": (
        "poland.tsv",
        """separator = "\\t"
date_format = "%d.%m.%Y"

[columns]
age = "Wiek"
sex = { column = "Płeć", codes = { K = "female", M = "male" } }
fibrillation = { column = "Migotanie", codes = { 1 = "yes", 2 = "no" }, missing = [9] }
""",
    ),
    "NETH": (
        "netherlands.sav",
        """[columns]
age = "leeftijd"
sex = { column = "geslacht", codes = { 1 = "male", 2 = "female" } }
poor = { column = "uitkomst", codes = { 0 = "no", 1 = "yes" }, missing = [99] }
""",
    ),
    "SWED": (
        "sweden.dta",
        """[columns]
age = "alder"
state = { column = "medvetande", codes = { 1 = "alert", 2 = "drowsy", 3 = "unconscious" } }
""",
    ),
    "AUSL": (
        "australia.xpt",
        """[columns]
pressure = "SYSBP"
fibrillation = "AF"
randomised = "RANDDT"
last_seen = "LSTDT"
""",
    ),
    "ARGE": (
        "argentina.parquet",
        """[columns]
age = "edad"
died = { column = "vive", codes = { 0 = "yes", 1 = "no" } }
""",
    ),
}


def study_rows(trial: Path) -> Any:
    """Return the patients of these countries, with the variables of the study."""
    rows = pd.read_csv(trial, low_memory=False, encoding="latin-1")
    rows, yes_no = rows[rows.COUNTRY.isin([*SITES])], {"N": "no", "Y": "yes"}
    # The public table has no days of randomisation. These are made up; the follow-up is real.
    randomised = pd.Timestamp("1993-01-01") + pd.to_timedelta(rows.index % 1000, unit="D")
    columns = {
        "country": rows.COUNTRY,
        "age": rows.AGE,
        "sex": rows.SEX.map({"F": "female", "M": "male"}),
        "pressure": rows.RSBP,
        "state": rows.RCONSC.map({"F": "alert", "D": "drowsy", "U": "unconscious"}),
        "fibrillation": rows.RATRIAL.map(yes_no),
        "aspirin": rows.RXASP.map(yes_no),
        "poor": rows.OCCODE.map({1: "yes", 2: "yes", 3: "no", 4: "no"}),
        "died": rows.DIED.map({0: "no", 1: "yes"}),
        "randomised": randomised,
        "last_seen": randomised + pd.to_timedelta(rows.TD, unit="D"),
    }
    return pd.DataFrame(columns)


def _as_kept(rows: Any, mapping: dict[str, Any]) -> Any:
    """Return the rows with a site's own names, codes and units."""
    rows = rows.copy()
    for name, given in mapping.get("columns", {}).items():
        own: dict[str, Any] = {"column": given} if isinstance(given, str) else given
        if "codes" in own:
            codes = {
                meaning: int(it) if it.isdigit() else it for it, meaning in own["codes"].items()
            }
            rows[name] = rows[name].map(codes)
        if "factor" in own:
            rows[name] = rows[name] / own["factor"]
        if "missing" in own:
            rows[name] = rows[name].fillna(own["missing"][0]).astype(int)
        rows = rows.rename(columns={name: own["column"]})
    return rows


def _save(rows: Any, path: Path, mapping: dict[str, Any]) -> None:
    match path.suffix:
        case ".xlsx":
            above = mapping["header_line"] - 1
            rows.to_excel(path, sheet_name=mapping["sheet"], startrow=above, index=False)
        case ".sav":
            pyreadstat.write_sav(rows, path)
        case ".dta":
            rows.to_stata(path, write_index=False)
        case ".xpt":
            pyreadstat.write_xport(rows, path, file_format_version=5)
        case ".parquet":
            rows.to_parquet(path, index=False)
        case _:
            style = {
                it: mapping[it] for it in ("decimal", "date_format", "encoding") if it in mapping
            }
            rows.to_csv(path, sep=mapping.get("separator", ","), index=False, **style)


def write_exports(rows: Any, folder: Path) -> None:
    """Write the table and the mapping of each site."""
    for index, (country, (name, text)) in enumerate(SITES.items()):
        place, mapping = folder / f"site{index}", tomllib.loads(text)
        place.mkdir(parents=True, exist_ok=True)
        place.with_suffix(".toml").write_text(text, encoding="utf-8")
        own = rows[rows.country == country].drop(columns="country")
        _save(_as_kept(own, mapping), place / name, mapping)


def main() -> None:
    """Write the exports that the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("trial", type=Path, help="IST.csv, from doi:10.7488/ds/104")
    parser.add_argument("folder", type=Path)
    arguments = parser.parse_args()
    write_exports(study_rows(arguments.trial), arguments.folder)


if __name__ == "__main__":
    main()
