"""Generated notes of three hospitals, each with the patient's ward. All patients are fictional."""

import csv
import random
from pathlib import Path

HOSPITALS, NOTES = 3, 600
QUESTION = "Which ward?"
WARDS = {
    "palpitations": "heart ward",
    "eczema": "skin ward",
    "cataracts": "eye ward",
    "fractures": "bone ward",
    "asthma": "lung ward",
    "tinnitus": "ear ward",
    "heartburn": "stomach ward",
    "seizures": "brain ward",
    "insomnia": "sleep ward",
}
# Each hospital sees all complaints, but a third of them this many times less often.
RARER = 8
WHO = ("Man", "Woman", "Patient", "Teacher", "Farmer", "Driver")
HOW = ("reports", "complains of", "comes with", "has", "was sent for")
MORE = ("No fever.", "Smokes.", "Slept badly.", "Lives alone.", "Is tired.", "")


def note(complaint: str, rng: random.Random) -> str:
    """Generate an admission note."""
    who, how, more = map(rng.choice, (WHO, HOW, MORE))
    return f"{who}, {rng.randint(18, 90)}, {how} {complaint}. {more}".strip()


def write_notes(place: Path, seed: int) -> set[str]:
    """Write a CSV file per hospital, with a patient ID column; returns all notes."""
    written = set()
    for hospital in range(HOSPITALS):
        rng = random.Random(f"{seed} {hospital}")
        weights = [1 if n % HOSPITALS == hospital else RARER for n in range(len(WARDS))]
        with (place / f"notes{hospital}.csv").open("w", newline="", encoding="utf-8") as file:
            table = csv.writer(file)
            table.writerow(("patient", "system", "prompt", "completion"))
            for patient, complaint in enumerate(rng.choices([*WARDS], weights, k=NOTES)):
                written.add(text := note(complaint, rng))
                table.writerow((patient, QUESTION, text, f"The {WARDS[complaint]}"))
    return written


def new_notes(count: int, known: set[str]) -> dict[str, str]:
    """Generate held-out notes, cycling through the complaints, with their wards."""
    rng, found = random.Random("new"), dict[str, str]()
    while len(found) < count:
        complaint = [*WARDS][len(found) % len(WARDS)]
        if (text := note(complaint, rng)) not in known:
            found[text] = WARDS[complaint]
    return found
