"""A figure in a Word document: as SVG for Word 2016 and later, with a PNG for other programs."""

import io
from functools import lru_cache
from xml.etree.ElementTree import fromstring

from docx.document import Document as WordDocument
from docx.opc.constants import RELATIONSHIP_TYPE
from docx.opc.part import Part
from docx.oxml import parse_xml
from docx.oxml.ns import nsdecls
from docx.shared import Pt
from resvg_py import svg_to_bytes

_EMU_PER_POINT = Pt(1)  # Word measures lengths in English Metric Units (EMU)
_EMU_PER_SVG_PIXEL = Pt(0.75)  # an SVG pixel is 1/96 inch
_PNG_PIXELS_PER_POINT = 2.5  # the PNG's resolution: 180 pixels per inch
_FONTS = "svg, text { font-family: Helvetica, Arial, 'Liberation Sans', 'DejaVu Sans', 'Noto Sans', sans-serif }"
# The Office XML that attaches an SVG version to a picture. The placeholder takes the id of the SVG's relationship.
_SVG_EXTENSION = (
    f'<a:extLst {nsdecls("a", "r")}><a:ext uri="{{96DAC541-7B7A-43D3-8B79-37D633B846F1}}">'
    '<asvg:svgBlip xmlns:asvg="http://schemas.microsoft.com/office/drawing/2016/SVG/main" r:embed="%s"/>'
    "</a:ext></a:extLst>"
)


def add_picture(document: WordDocument, svg: str, description: str, room: tuple[int, int]) -> None:
    """Add a drawing at its own size, or shrunk to fit `room`: a width and a height in EMU (914,400 per inch)."""
    attributes = fromstring(svg).attrib
    width = int(attributes["width"]) * _EMU_PER_SVG_PIXEL
    height = int(attributes["height"]) * _EMU_PER_SVG_PIXEL
    max_width, max_height = room
    scale = min(1, max_width / width, max_height / height)
    fitted_width = round(width * scale)
    png_width = round(_PNG_PIXELS_PER_POINT * fitted_width / _EMU_PER_POINT)
    png = _rasterise(svg, png_width)
    paragraph = document.add_paragraph()
    paragraph.add_run().add_picture(io.BytesIO(png), width=fitted_width)

    # python-docx cannot add SVG, so the SVG is attached to the picture that was just added.
    package = document.part.package
    part = Part(package.next_partname("/word/media/figure%d.svg"), "image/svg+xml", svg.encode(), package)
    relationship_id = document.part.relate_to(part, RELATIONSHIP_TYPE.IMAGE)
    picture = document.element.xpath("//a:blip")[-1]
    picture.append(parse_xml(_SVG_EXTENSION % relationship_id))
    picture_properties = document.element.xpath("//wp:docPr")[-1]
    picture_properties.set("descr", description)  # the alternative text


@lru_cache(maxsize=32)  # every rendering of a report page rebuilds the Word document for its download link
def _rasterise(svg: str, width: int) -> bytes:
    return bytes(svg_to_bytes(svg_string=svg, width=max(width, 1), style_sheet=_FONTS))
