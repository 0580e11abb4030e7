// Draws the rates of contention.go as SVG. Both axes are logarithmic.

package main

import (
	"fmt"
	"html"
	"math"
	"strings"
)

const (
	plotLeft, plotWidth = 60.0, 420.0
	plotTop, plotHeight = 30.0, 280.0
	// The axis of the rates goes from 10 to 10 to this power.
	rateDecades = 5
)

// The palette of Okabe and Ito, which colour-blind readers can tell apart.
var lineColours = []string{"#56b4e9", "#009e73", "#e69f00", "#0072b2", "#cc79a7", "#d55e00", "#000000"}

func workersX(workers int) float64 {
	most := float64(workerCounts[len(workerCounts)-1])
	return plotLeft + plotWidth*math.Log(float64(workers))/math.Log(most)
}

func rateY(perSecond float64) float64 {
	return plotTop + plotHeight*(rateDecades-math.Log10(max(perSecond, 10)))/(rateDecades-1)
}

func chart(lines []line) string {
	var svg strings.Builder
	text := func(x, y float64, anchor, colour string, content any) {
		escaped := html.EscapeString(fmt.Sprint(content))
		fmt.Fprintf(&svg, "<text x='%.0f' y='%.0f' text-anchor='%s' fill='%s'>%s</text>\n", x, y, anchor, colour, escaped)
	}
	svg.WriteString("<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 720 355' font-family='sans-serif' font-size='13'>\n")
	svg.WriteString("<rect width='720' height='355' fill='white'/>\n")

	text(10, 16, "start", "black", "orders per second")
	for decade := 1; decade <= rateDecades; decade++ {
		y := rateY(math.Pow10(decade))
		fmt.Fprintf(&svg, "<path d='M%.0f %.0f h%.0f' stroke='#ddd'/>\n", plotLeft, y, plotWidth)
		text(plotLeft-6, y+4, "end", "black", int(math.Pow10(decade)))
	}
	for _, workers := range workerCounts {
		text(workersX(workers), plotTop+plotHeight+18, "middle", "black", workers)
	}
	text(plotLeft+plotWidth/2, plotTop+plotHeight+38, "middle", "black", "workers")

	for number, line := range lines {
		var points []string
		for at, outcome := range line.outcomes {
			points = append(points, fmt.Sprintf("%.0f,%.0f", workersX(workerCounts[at]), rateY(outcome.perSecond)))
		}
		colour := lineColours[number%len(lineColours)]
		fmt.Fprintf(&svg, "<polyline points='%s' fill='none' stroke='%s' stroke-width='2'/>\n", strings.Join(points, " "), colour)
		text(plotLeft+plotWidth+24, plotTop+20*float64(number+1), "start", colour, line.name)
	}
	return svg.String() + "</svg>\n"
}
