"""The ways in which editors save the same lines."""

from hypothesis import strategies as st


@st.composite
def saved_as(draw, lines):
    """The bytes of a file with these lines."""
    # CR before an empty line and its LF would be one line end.
    ends = [
        draw(st.sampled_from(["\n", "\r\n", "\r"] if following else ["\n", "\r\n"]))
        for following in lines[1:]
    ]
    ends.append(draw(st.sampled_from(["\n", "\r\n", ""] if lines[-1] else ["\n"])))
    encoding = draw(st.sampled_from(["utf-8", "utf-16-le", "utf-16-be"]))
    mark = draw(st.booleans())
    text = "".join(line + end for line, end in zip(lines, ends, strict=True))
    return ("\ufeff" * mark + text).encode(encoding)
