"""Each format of data dictionary gives the same kind of entries, and a mistake is named with its line."""

import csv
import json
from typing import ClassVar

import pytest

from fedbucket.protocol.errors import FedbucketError, RequestError, TaskError
from fedbucket.tables.dictionaries.proposal import find_entry
from fedbucket.tables.dictionaries.reading import name_dictionary_format, read_dictionary
from tests.support.data.dictionaries import CODEBOOK, REDCAP_HEADER, format_csv, format_stays, redcap_field
from tests.support.data.workbooks import write_workbook

HEADER = ["Name", "Type", "Levels", "Limits", "Unit", "Missing codes"]


@pytest.fixture
def read(tmp_path):
    def read_text(text, name="dictionary.csv", encoding="utf-8", **options):
        (tmp_path / name).write_bytes(text.encode(encoding))
        return read_dictionary(tmp_path / name, **options)

    return read_text


class TestCodebook:
    def test_every_part_of_a_column_is_read(self, read):
        entries = read(CODEBOOK).entries
        age = entries["age"]
        assert (age.kind, age.minimum, age.maximum, age.unit, age.label) == ("number", 18, 110, "years", "Age")
        assert age.missing_codes == ("999",)
        assert entries["ward"].level_labels == {"1": "Medicine", "2": "Surgery", "3": "Intensive care"}
        assert (entries["months"].minimum, entries["months"].maximum) == (0, None)
        assert [name for name, entry in entries.items() if entry.reason] == ["record_id", "note"]

    @pytest.mark.parametrize(
        ("cell", "levels"),
        [
            ("icu, medicine, day surgery", ["icu", "medicine", "day surgery"]),
            ("a, b | c", ["a, b", "c"]),
            ("M/F", ["M", "F"]),
            ("n/a yet; done", ["n/a yet", "done"]),
            ("1, Mild | 2, Severe, or worse", ["1", "2"]),
            ("1=mild, short, 2=severe", ["1", "2"]),
            ("0: no\n1: yes", ["0", "1"]),
            ("1 - low; 2 - high; 9 - Missing", ["1", "2"]),
            ("18 - 39; 40 - 64; >=65", ["18 - 39", "40 - 64", ">=65"]),
            ("<=50K, >50K", ["<=50K", ">50K"]),
            ('"a, b", c', ["a, b", "c"]),
            ("['x', 'y']", ["x", "y"]),
            ("[0,5); [5,10]", ["[0,5)", "[5,10]"]),
            ("1-4", ["1", "2", "3", "4"]),
            ("0, 1", ["0", "1"]),
        ],
    )
    def test_levels_as_people_type_them(self, read, cell, levels):
        assert list(read(format_csv([HEADER, ["x", "category", cell]])).entries["x"].levels) == levels

    @pytest.mark.parametrize(
        ("cell", "limits"),
        [
            ("18–110", (18, 110)),
            ("-10 - -1", (-10, -1)),
            ("-1.5..2.5", (-1.5, 2.5)),
            ("[0, 50,000]", (0, 50_000)),
            ("0-50,000", (0, 50_000)),
            ("0,5 to 2,5 mg/dL", (0.5, 2.5)),
            ("≥ 0", (0, None)),
            ("18+", (18, None)),
            ("up to 1e3", (None, 1000)),
            ("-", (None, None)),
        ],
    )
    def test_limits_as_people_type_them(self, read, cell, limits):
        entry = read(format_csv([HEADER, ["x", "Numeric", "", cell]])).entries["x"]
        assert (entry.minimum, entry.maximum) == limits

    @pytest.mark.parametrize(
        ("levels", "limits", "kind", "missing_codes"),
        [
            ("0-100; 999 = unknown", "", "number", ("999",)),
            ("0 = no pain; 10 = worst pain", "0-10", "number", ()),
            ("0 = none; 999 = Vägran", "0-110", "number", ("999",)),
            ("998 = vet inte; 999 = Vägran", "", "number", ("998", "999")),
            ("-50 = cold; 99 = 99 or more", "-50 to 99", "number", ()),
            ("1 = mild; 2 = severe", "", "category", ()),
            ("0, 1", "", "category", ()),
        ],
    )
    def test_an_integer_with_values(self, read, levels, limits, kind, missing_codes):
        entry = read(format_csv([HEADER, ["x", "int", levels, limits]])).entries["x"]
        assert (entry.kind, entry.missing_codes) == (kind, missing_codes)

    @pytest.mark.parametrize(
        ("text", "encoding"),
        [
            ("Our study\n\nVariable;Data type;Values\ngröße;category;klein|groß\n;;\n", "cp1252"),
            ("variable\ttype\tlevels\r\ngröße\tfactor\tklein, groß\r\n", "utf-16"),
            ("| name | type | levels |\n|---|:--|---|\n| größe | nominal | klein, groß |\n", "utf-8-sig"),
            ("name,levels\ngröße,klein\n,groß\n", "utf-8"),
        ],
    )
    def test_layouts(self, read, text, encoding):
        assert read(text, encoding=encoding).entries["größe"].levels == ("klein", "groß")

    def test_a_workbook_is_searched_for_its_codebook(self, tmp_path):
        rows = [["name", "type", "min", "max", "missing"], ["dose", "number", 0.125, 1500.0, -99.0]]
        write_workbook(tmp_path / "book.xlsx", {"Read me": [["Our study"]], "Variables": rows})
        entry = read_dictionary(tmp_path / "book.xlsx").entries["dose"]
        assert (entry.minimum, entry.maximum, entry.missing_codes) == (0.125, 1500, ("-99",))

    @pytest.mark.parametrize(
        ("text", "message"),
        [
            ("name,type,values\nscore,number,see scale\n", "write limits such as"),
            ("name,type,missing,mean,min,max,range\nx,int,0,3,1,5,4\n", "or a count of missing values"),
            ("Variable,Definition\nage,Age at entry\n", "add the heading type"),
            ("Spalte,Type,Description\nage,number,Age\n", "the heading name"),
            ("name,type,limits\n\nage,number,adults\n", "line 3: 'age': expected limits"),
            ("name,type,limits\nage,number,110-18\n", "lower limit first"),
            ("name,type,levels\nward,category,a,b,c\n", "Separate levels"),
            ("name,type,levels,unit,label\nward,category,a,b,c\n", "Separate levels"),
            ("name;type;max\ncost;number;50.000\n", "two ways"),
            ("name;type;missing\nbmi;number;99,9\n", "one code or two"),
            ("name,type\nage,number\nage,integer\n", "each column once"),
            ('name,type,levels\nward,category,"a, b\nage,number,\n', "line 2: expected a closing quotation"),
            ("name,type\na,person\nb,person\n", "one column of the type person"),
            ("name,type\n", "got none"),
            ("age,ward,died\n", "A header alone"),
        ],
    )
    def test_mistakes_are_named(self, read, text, message):
        with pytest.raises(TaskError, match=message):
            read(text)

    @pytest.mark.parametrize(
        ("kind", "names"),
        [
            ("number", "<dbl>|int64|UInt8|double precision|BIGINT|numeric(8,2)|F8.2|F3|Scale|byte|%9.0g|dbl+lbl"),
            ("text", "chr|object|string[python]|character varying(20)|NVARCHAR2(5)|A20|str12|strL|%20s"),
            ("date", "POSIXct|dttm|datetime64[ns, UTC]|timestamp with time zone|ADATE10|%td"),
            ("category", "fct|lgl|bit|bin|ord|categorical int"),
        ],
    )
    def test_types_as_programs_name_them(self, read, kind, names):
        dictionary = read(format_csv([["Attribute", "Class (R)"], *enumerate(names.split("|"))]))
        assert {entry.kind for entry in dictionary.entries.values()} == {kind}
        assert not dictionary.notices

    def test_a_column_of_unknown_type_is_left_out_unless_it_is_named(self, read):
        dictionary = read("| Field | dtype |\n|--|--|\n| `shape` | geometry |\n| **age** | int |\n")
        assert list(dictionary.usable) == ["age"]
        (notice,) = dictionary.notices
        assert "'shape'" in notice.line
        assert notice.severity == "warning"
        with pytest.raises(RequestError, match="unknown type 'geometry': write number"):
            find_entry(dictionary, "inputs", "shape")

    @pytest.mark.parametrize(
        ("row", "levels"),
        [
            (["ordinal", "1 = left; 5 = right", "1 to 5"], "1 2 3 4 5"),
            (["category", "-2 = bad; 0 = neither; 2 = good; 9 = refused", "-2 to 2"], "-2 -1 0 1 2 9"),
            (["ordered", "1-4; 1 = low; 4 = high", ""], "1 2 3 4"),
            (["ordered", "1 = low; 5 = high", "1 to 5", "", "3 = missing"], "1 2 4 5"),
            (["category", "1 = red; 2 = blue; 9 = other", "1 to 9"], "1 2 9"),
            (["category", "1 = yes; 5 = no", "1 to 5"], "1 5"),
            (["ordered", "0 = cold; 100 = warm", "0 to 100"], ""),
        ],
    )
    def test_a_scale_takes_its_points_from_its_limits(self, read, row, levels):
        dictionary = read(format_csv([HEADER, ["x", *row]]))
        assert list(dictionary.usable["x"].levels) == levels.split()
        assert not dictionary.notices

    @pytest.mark.parametrize("type_", ["ordinal", "integer", "", "category"])
    def test_a_scale_without_limits_asks_for_them(self, read, type_):
        dictionary = read(format_csv([HEADER, ["x", type_, "1 = left; 10 = right; 99 = refused"]]))
        assert "give its limits" in dictionary.notices[0].line
        assert ("x" in dictionary.usable) == (type_ == "category")

    @pytest.mark.parametrize(
        "rows", ["x,int,,0", "x,int,,0.0", "x,int,0-200,177", "x,yes/no,,0", "x,int,,9\ny,chr,,41"]
    )
    def test_a_possible_count_of_missing_values_is_asked_about(self, read, rows):
        with pytest.raises(TaskError, match=r"line 2: 'x': .* 'missing codes' or to 'missing count'"):
            read(f"name,type,limits,Missing Values\n{rows}\n")

    @pytest.mark.parametrize(
        ("heading", "row", "codes"),
        [
            ("missing codes", ",0", ("0",)),
            ("missing count", ",0", ()),
            ("missing", ",0 = not measured", ("0",)),
            ("missing", "1-5,0", ("0",)),
            ("missing", ",999", ("999",)),
            ("missing", ",-1", ("-1",)),
            ("missing", ",0 (0.0%)", ()),
        ],
    )
    def test_clear_missing_codes_are_taken(self, read, heading, row, codes):
        assert read(f"name,type,limits,{heading}\nx,int,{row}\n").entries["x"].missing_codes == codes

    def test_a_missing_code_in_scientific_notation_matches_its_level(self, read):
        entry = read("name,type,coding or range,missing codes\nx,category,1; 2; 9,9E+00\n").entries["x"]
        assert entry.levels == ("1", "2")
        assert "9" in entry.missing_codes

    def test_a_category_without_levels_is_told_where_they_go(self, read):
        with pytest.raises(RequestError, match="under the heading levels"):
            find_entry(read("name,type,key\nx,category,a; b\n"), "target", "x")

    def test_unreadable_codes_of_a_number_are_told_their_form(self, read):
        with pytest.raises(TaskError, match="1 = mild"):
            read("name,type,value labels\nx,haven_labelled,11. Rondonia; 12. Acre\n")

    def test_a_heading_that_is_not_read_is_named(self, read):
        (notice,) = read("name,type,mising,unit,NA codes,\nage,number,-99,years,-98,\n").notices
        assert notice.severity == "warning"
        assert "'mising' and 'NA codes' are not read" in notice.sentence
        assert not read(CODEBOOK).notices

    def test_labels_fit_the_settings(self, read):
        rows = [["name", "type", "label"], ["a", "date", "Date"], ["b", "date", "Date"], ["c", "date", "x\x1b\n" * 99]]
        labels = [entry.label for entry in read(format_csv(rows)).entries.values()]
        assert labels[:2] == [None, None]
        assert len(labels[2]) <= 100
        assert labels[2].isprintable()


class TestRedcap:
    FIELDS = (
        redcap_field("record_id"),
        redcap_field("intro", "descriptive"),
        redcap_field("born", check="date_dmy", identifier="y"),
        redcap_field("town", "dropdown", choices="1, Lyon | 2, Porto", identifier="y"),
        redcap_field("mail", check="email"),
        redcap_field("weight", label="<b>Weight</b> (kg)", check="number_1dp_comma_decimal", limits=("30,5", "250")),
        redcap_field("sbp", note="mmHg; enter 999 if unknown", check="integer", limits=("[dbp]", "3,000")),
        redcap_field("pain", "slider", choices="None | | Worst", note="Ask twice", check="number"),
        redcap_field("ward", "radio", choices="1, Medicine | 2, Surgery, any kind | -9, Missing"),
        redcap_field("drug", "checkbox", label="Drugs", choices="A1, Aspirin | -1, Other"),
        redcap_field("seen", check="datetime_mdy"),
        redcap_field("story", "notes"),
        redcap_field("died", "yesno"),
    )

    @pytest.fixture
    def entries(self, read):
        return read(format_csv([REDCAP_HEADER, *self.FIELDS])).entries

    def test_identifiers_and_free_text_are_left_out(self, entries):
        assert [name for name, entry in entries.items() if entry.reason] == [
            "record_id",
            "born",
            "town",
            "mail",
            "story",
        ]
        assert entries["town"].levels == ()

    def test_columns_are_those_of_the_raw_export(self, entries):
        assert "intro" not in entries
        assert entries["drug___a1"].label == "Drugs: Aspirin"
        assert entries["drug____1"].levels == ("0", "1")
        assert entries["ward"].level_labels == {"1": "Medicine", "2": "Surgery, any kind"}
        assert entries["ward"].missing_codes == ("-9",)
        assert (entries["seen"].kind, entries["seen"].date_format) == ("date", None)

    def test_numbers_get_limits_units_and_codes(self, entries):
        weight, sbp, pain = entries["weight"], entries["sbp"], entries["pain"]
        assert (weight.label, weight.unit, weight.minimum) == ("Weight", "kg", 30.5)
        assert (sbp.unit, sbp.minimum, sbp.maximum, sbp.missing_codes) == ("mmHg", None, 3000, ("999",))
        assert (pain.unit, pain.minimum, pain.maximum) == (None, 0, 100)

    def test_a_long_list_of_choices_is_read(self, read):
        limit = csv.field_size_limit()
        choices = " | ".join(f"{code}, {'x' * 90}{code}" for code in range(2000))
        dictionary = read(format_csv([REDCAP_HEADER, redcap_field("drug", "dropdown", choices=choices)]))
        assert len(dictionary.entries["drug"].levels) == 2000
        assert csv.field_size_limit() == limit

    def test_the_apis_metadata_give_the_same(self, read, entries):
        names = [
            *("field_name", "form_name", "section_header", "field_type", "field_label"),
            *("select_choices_or_calculations", "field_note", "text_validation_type_or_show_slider_number"),
            *("text_validation_min", "text_validation_max", "identifier", "branching_logic", "required_field"),
        ]
        assert read(format_csv([names, *self.FIELDS])).entries == entries
        fields = [dict(zip(names, field, strict=True)) for field in self.FIELDS]
        assert read(json.dumps(fields), "metadata.json").entries == entries


class TestTableSchema:
    SCHEMA: ClassVar = {
        "primaryKey": ["patient", "visit"],
        "missingValues": ["", {"value": "-99", "label": "refused"}],
        "fields": [
            {"name": "patient", "type": "integer"},
            {"name": "visit", "type": "string", "constraints": {"enum": ["first", "last"]}},
            {"name": "age", "title": "Age", "type": "integer", "unit": "years", "constraints": {"minimum": 0}},
            {"name": "dose", "type": "number", "missingValues": ["0"], "constraints": {"required": True}},
            {
                "name": "stage",
                "type": "integer",
                "categories": [{"value": 2, "label": "II"}, 1],
                "categoriesOrdered": True,
            },
            {"name": "seen", "type": "date", "format": "fmt:%d/%m/%Y"},
            {"name": "died", "type": "boolean", "trueValues": ["1"], "falseValues": ["2"]},
            {"name": "smoker", "type": "boolean", "trueValues": ["Y"], "falseValues": ["N"]},
            {"name": "story"},
        ],
    }

    def test_fields(self, read):
        entries = read(json.dumps(self.SCHEMA), "schema.json").entries
        assert [name for name, entry in entries.items() if entry.reason] == ["patient", "story"]
        age = entries["age"]
        assert (age.label, age.unit, age.minimum, age.missing_codes) == ("Age", "years", 0, ("-99",))
        assert (entries["dose"].missing_codes, entries["dose"].is_required) == (("0",), True)
        assert (entries["stage"].levels, entries["stage"].is_ordered) == (("2", "1"), True)
        assert entries["seen"].date_format == "%d/%m/%Y"
        assert entries["died"].level_labels == {"2": "false", "1": "true"}
        assert entries["smoker"].levels == ("false", "true")

    def test_a_schema_may_list_examples(self, read):
        schema = self.SCHEMA | {"resources": [{"path": "example.csv"}]}
        assert "age" in read(json.dumps(schema), "schema.json").usable

    def test_a_scale_takes_its_points_from_its_limits(self, read):
        ends = [{"value": 1, "label": "left"}, {"value": 4, "label": "right"}]
        field = {"name": "x", "type": "integer", "categories": ends, "constraints": {"minimum": 1, "maximum": 4}}
        assert read(json.dumps({"fields": [field]}), "schema.json").entries["x"].levels == ("1", "2", "3", "4")

    def test_a_package_with_several_tables_needs_a_name(self, read):
        other = {"name": "other", "schema": {"fields": [{"name": "x", "type": "number"}]}}
        package = json.dumps({"resources": [{"name": "stays", "schema": self.SCHEMA}, other]})
        with pytest.raises(RequestError, match="'stays', 'other'"):
            read(package, "datapackage.json")
        assert read(package, "datapackage.json", resource="other").names == ["x"]

    @pytest.mark.parametrize(
        "text", ['{"fields": 3}', '{"fields": [{"type": "number"}]}', '{"fields": [', '{"schema": "other.json"}', "[1]"]
    )
    def test_a_damaged_schema_gives_an_error(self, read, text):
        with pytest.raises(FedbucketError, match=r"schema\.json"):
            read(text, "schema.json")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (CODEBOOK, "a codebook"),
        (format_csv([REDCAP_HEADER, redcap_field("record_id")]), "a REDCap data dictionary"),
        ('{"fields": []}', "a Table Schema"),
        (format_stays(0, rows=5), None),
        ("name,type,weight\nRex,dog,30\nTom,cat,4\n", None),
    ],
)
def test_a_dictionary_is_told_from_data(tmp_path, text, expected):
    (tmp_path / "file").write_text(text)
    assert name_dictionary_format(tmp_path / "file") == expected
